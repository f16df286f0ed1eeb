package redlock

import (
	"cmp"
	"container/list"
	"context"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/quorum"
)

// concurrencyLimiter limits how many calls in this process have grant requests in flight, across
// all keys. A call normally needs a permit to start a round; see await. The order of callers for a
// single key is up to its [localQueue].
//
// A grant that arrives too late costs the nodes as much as a successful one, and then has to be
// undone and retried. The limit is therefore the number of concurrent requests that a majority of
// the nodes can answer in time. Excess calls wait here in FIFO order, where they put no load on the
// nodes. During an outage, when no majority is granting locks, only exhaustive calls send requests.
//
// No call starves while a majority is granting locks: the limit is then at least fewestRequests in
// package node, and every permit is eventually released, because every round has a timeout.
// Renewals and releases need no permit, since they complete work that has already been admitted.
type concurrencyLimiter struct {
	mu      sync.Mutex
	members *members.Members // guarded by mu; nil until members.Open has returned
	// capacity is the number of concurrent requests that each node can handle. It is 0 for a node
	// that is not granting locks, in which case reasons holds the explanation.
	capacity [quorum.MaxNodes]int   // guarded by mu
	reasons  [quorum.MaxNodes]error // guarded by mu
	limit    int                    // guarded by mu; total number of permits
	inUse    int                    // guarded by mu; number of permits in use
	waiting  list.List              // guarded by mu; FIFO queue of *permitWaiter
	outage   *failure               // guarded by mu; nil while a majority is granting locks
}

// permitWaiter is a call that is waiting for a permit.
type permitWaiter struct {
	outlastsOutage bool          // the call keeps waiting through an outage
	answer         chan *failure // capacity 1; receives nil to issue a permit, or a failure to deny one
}

// overloaded is the failure of a call that gets no permit even though the nodes are up.
// Callers never see its cause; see [core.diagnose].
var overloaded = &failure{cause: ErrNoQuorum}

// Available records how many concurrent requests a node can handle. It implements [node.Listener].
func (c listener) Available(index, requests int, why error) {
	r := c.limiter
	r.mu.Lock()
	defer r.mu.Unlock()

	isBack := why == nil && r.reasons[index] != nil
	if isBack { // The node may have missed grants, or lost its data.
		c.beginSweep(clock.Now())
	}

	r.capacity[index] = requests
	r.reasons[index] = why
	r.setLimitLocked()
}

// setMembers switches the limiter to the group's current configuration.
func (l *concurrencyLimiter) setMembers(g *members.Group) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.members = g.Members.Load()
	l.setLimitLocked()
}

// setLimitLocked recomputes the limit. It then fails any waiting calls that cannot wait out an
// outage, and issues any permits that have become available.
func (l *concurrencyLimiter) setLimitLocked() {
	if l.members == nil {
		return
	}
	l.limit = l.majorityLimitLocked()

	l.outage = nil
	if l.limit == 0 {
		l.reportOutageLocked()
	}

	for l.inUse < l.limit && l.waiting.Len() > 0 {
		l.notifyLocked(l.waiting.Front(), nil)
		l.inUse++
	}
}

// majorityLimitLocked returns the largest load that a majority of the nodes can handle.
func (l *concurrencyLimiter) majorityLimitLocked() int {
	// quorum.Least finds a minimum, so negate the values.
	negated := make([]int, len(l.members.Nodes))
	for i := range negated {
		negated[i] = -l.capacity[i]
	}
	return -quorum.Least(l.members.Rule, negated)
}

// reportOutageLocked records why no majority is granting locks, and fails the calls that cannot wait for one.
func (l *concurrencyLimiter) reportOutageLocked() {
	l.outage = noQuorum(l.members)
	for _, n := range l.members.Voters {
		l.outage.replies[n.Index].Err = l.reasons[n.Index]
	}

	for place := l.waiting.Front(); place != nil; {
		next := place.Next()
		if l.isFutileLocked(place.Value.(*permitWaiter).outlastsOutage) {
			l.notifyLocked(place, l.outage)
		}
		place = next
	}
}

// isFutileLocked reports whether a call should fail now rather than wait for a permit.
func (l *concurrencyLimiter) isFutileLocked(outlastsOutage bool) bool {
	return l.outage != nil && (!outlastsOutage || l.outage.isFinal())
}

// await blocks until the call gets a permit. It returns a failure instead if waiting is futile, the
// permit deadline passes, ctx is canceled, or the Locker is closed. If hasPermit is true, the call
// holds a permit and must call release.
//
// As long as a majority is granting locks, a call whose key is reserved for it bypasses the limit,
// because the reservation could expire while it waited. So does a call that replaces a ticket or its own
// earlier leases, whose keys nobody is renewing. Such calls get neither a permit nor a failure.
func (l *concurrencyLimiter) await(ctx context.Context, c *call, options grantOptions) (hasPermit bool, why *failure) {
	outlastsOutage := c.queues()
	isReserved := (outlastsOutage && c.waiter.reserved) || options.mayReplace != ""

	l.mu.Lock()
	switch {
	case l.limit > 0 && isReserved:
		l.mu.Unlock()
		return false, nil
	case l.inUse < l.limit && l.waiting.Len() == 0:
		l.inUse++
		l.mu.Unlock()
		return true, nil
	case l.isFutileLocked(outlastsOutage):
		defer l.mu.Unlock()
		return false, l.outage
	}
	answer := make(chan *failure, 1)
	place := l.waiting.PushBack(&permitWaiter{outlastsOutage, answer})
	l.mu.Unlock()

	var late <-chan time.Time
	if !options.permitDeadline.IsZero() {
		late = time.After(time.Until(options.permitDeadline))
	}
	select {
	case why = <-answer:
		return why == nil, why
	case <-late:
	case <-ctx.Done():
	case <-c.locker.open.Done():
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if len(answer) == 0 { // Otherwise the call was notified before we reacquired mu.
		l.notifyLocked(place, cmp.Or(l.outage, overloaded))
	}
	why = <-answer
	return why == nil, why
}

// hasOutage reports whether no majority is granting locks.
func (l *concurrencyLimiter) hasOutage() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.outage != nil
}

// tryPermit takes a permit, and reports false if that would mean waiting.
func (l *concurrencyLimiter) tryPermit() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.inUse >= l.limit || l.waiting.Len() > 0 {
		return false
	}
	l.inUse++
	return true
}

// release returns a permit. It passes to the first waiting call, unless the limit has dropped
// below the number of permits in use.
func (l *concurrencyLimiter) release() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waiting.Len() > 0 && l.inUse <= l.limit {
		l.notifyLocked(l.waiting.Front(), nil)
	} else {
		l.inUse--
	}
}

// notifyLocked dequeues a waiting call. It issues a permit if why is nil, and fails the call
// otherwise.
func (l *concurrencyLimiter) notifyLocked(place *list.Element, why *failure) {
	l.waiting.Remove(place).(*permitWaiter).answer <- why
}

// reason returns why a node is not granting locks, or nil if it is.
func (l *concurrencyLimiter) reason(index int) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.reasons[index]
}

// whyBlocked returns the reason that calls cannot get a permit right now, or nil if none is blocked.
func (l *concurrencyLimiter) whyBlocked() *failure {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.outage == nil && l.waiting.Len() > 0 {
		return overloaded
	}
	return l.outage
}
