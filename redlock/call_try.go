package redlock

import (
	"context"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// tryAcquire gives up after maxSplits split votes, or maxTries rounds in all. The other rounds are a semaphore's,
// whose callers compete for the last free slots, and fill only about half of them in each round.
const (
	maxSplits = 8
	maxTries  = 64
)

// tryAcquire is the strategy of non-blocking calls. It retries only until it is clear whether this
// client or another one has the resource.
//
// Clients that try simultaneously can split the vote, so that none of them gets a majority. As the
// Redlock specification recommends, each then backs off for a random time, here 1 to 8 times the
// duration of its last round. If another semaphore slot appears to be free, the next round tries
// that slot.
func (c *call) tryAcquire(ctx context.Context) (*Lease, *failure) {
	isUrgent := c.resource.ticket != nil
	if !isUrgent && !c.pause(ctx) {
		if ctx.Err() == nil {
			return nil, lockerClosed
		}
		return nil, paused.withContext(ctx)
	}

	first := clock.Now()
	seen := make(rivals)
	var held *failure // the last round that another owner won
	options := grantOptions{
		mayReplace:     strings.Join(c.resource.ticket.owners(), " "),
		permitDeadline: time.Now().Add(c.permitTime(first)),
	}
	budgetStart := first
	if c.strategy == onceStrategy { // Another process's key has been running out since the call began.
		budgetStart = c.began
	}

	for tries, splits := 1, 0; ; tries++ {
		began := clock.Now()
		lease, failed := c.requestGrant(ctx, options)
		if failed == overloaded && held != nil { // The retry was never sent, so the earlier answer stands.
			return nil, held
		}
		isHeld := failed != nil && failed.cause == ErrHeld
		if !isHeld || ctx.Err() != nil {
			return lease, failed
		}
		held = failed

		now := clock.Now()
		took := now.Sub(began)
		left := c.retryBudget - now.Sub(budgetStart)
		backoff := time.Duration(0)
		undoTime := 100*time.Millisecond + 2*took
		isSplit := seen.observe(now, failed, undoTime)
		switch {
		case failed.otherSlot:
		case isSplit:
			splits++
			backoff = splitBackoff(took, left, splits)
		default: // Another owner has won.
			return nil, failed
		}

		if splits == maxSplits || tries == maxTries || backoff > left {
			return nil, failed
		}
		if failed := c.backOff(ctx, backoff, failed); failed != nil {
			return nil, failed
		}
	}
}

// permitTime returns how long tryAcquire waits for a permit from now on. That is as long as it would wait for a reply,
// because the calls ahead of it are waiting for theirs, and all calls that have paused wake at once. Four timeouts of
// the call's limit are left for the round.
func (c *call) permitTime(now clock.Instant) time.Duration {
	timeout := c.locker.cfg.NodeTimeout
	left := c.slowLimit - 4*timeout - now.Sub(c.began)
	wait := max(timeout, min(c.locker.group.Members.Load().Patience(), left))
	if c.queueLimit != 0 {
		return min(wait, c.queueLimit-now.Sub(c.began))
	}
	return wait
}

// splitBackoff returns how long to wait after a call's latest split vote, whose round lasted for took. left is
// the rest of the call's retry budget.
//
// The random part begins once the round has been undone. Every retry before that would wait for the undo, so they
// would all leave together, and split the vote again. The slowest of ten processes then needs 17 round trips, not 4.
func splitBackoff(took, left time.Duration, splits int) time.Duration {
	longest := took << min(splits, 3)
	// A round that has waited for a hung node can use up much of a job's budget. If all rivals gave up for that
	// reason, nobody would run the job.
	if 0 < left && left < longest {
		return rand.N(left)
	}

	// The lower bound spreads out the retries after a very fast round, and rand.N panics on 0.
	return took + rand.N(max(longest-took, time.Millisecond))
}

// rivals tracks the competing owners that the nodes have reported during one call.
type rivals map[protocol.Value]*rival

type rival struct {
	since clock.Instant // when a node first reported this owner
	nodes quorum.Set    // the nodes that have reported it
}

// observe records the rivals seen in a failed round, and reports whether the vote was split, meaning
// that there are rivals but none of them has a majority.
//
// A rival that misses a majority undoes its grants immediately. So if a rival is still present
// after undoTime, it must have won, and some of the nodes that voted for it have since failed.
func (r rivals) observe(now clock.Instant, failed *failure, undoTime time.Duration) (isSplit bool) {
	hasRival := false
	for i, reply := range failed.replies {
		if reply.Vote != protocol.Refused {
			continue
		}

		other := r[reply.Value.Lock()]
		if other == nil {
			other = &rival{since: now}
			r[reply.Value.Lock()] = other
		}
		other.nodes = other.nodes.With(i)

		// During a change of nodes, a holder may have a majority of only the old ones.
		if failed.members.Present().Won(other.nodes) || now.Sub(other.since) > undoTime {
			return false
		}
		hasRival = true
	}
	return hasRival
}
