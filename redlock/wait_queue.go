package redlock

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// localQueue is a FIFO queue of the callers in this process that are waiting for one resource. Only
// the first of them, the acquirer, contacts the nodes, except for a semaphore; see wait_slots.go. Unlock may also
// pass its lease directly to a waiter; see handOff. All fields are guarded by the core's mu.
//
// Each waiter runs a loop in its own goroutine, performing the step that [waiter.next] returns.
// Code that modifies the queue never acts on a waiter's behalf. It only wakes the acquirer, which
// then calls next again.
//
// The nodes keep their own wait queues for each key, whose entries are processes; see [othersWait].
type localQueue struct {
	core        *core
	name        string // key in core.queues
	waiters     waiterList
	leases      int32 // number of live leases acquired through this queue
	rounds      int32 // number of waiters that are asking the nodes
	multiHolder bool  // semaphores and readers: a local lease does not block the next waiter
	// lastFailure is the failure of the acquirer's last round. It is nil until a round fails, and is
	// reset when a lease is acquired.
	lastFailure *failure
	lastHeld    time.Duration // monotonic time at which a lease from this queue last ended, or began after a wait
	// others tracks the wait for other processes. It is nil until a round fails, and whenever the
	// queue has no waiters.
	others   *othersWait
	turns    *protocol.Turns // nil unless the Locker is in Plain mode
	reported *reportedReason // nil until watch first reports why the waiters are waiting
}

// waiter is a call's entry in a [localQueue]. Its own fields are guarded by the core's mu. However,
// queue, wake and reserved are written only by the calling goroutine, which may therefore read them
// without the lock.
type waiter struct {
	*call
	waiterLinks
	queue       *localQueue   // the waiter's current or most recent queue
	wake        signal        // allocated when the waiter first has to sleep
	patience    time.Duration // in Plain mode, how long the call waits in all
	handed      *Lease        // set by a handoff, which also removes the waiter from the queue
	asks        bool          // a round is in progress, so the waiter cannot accept a handoff
	reserved    bool          // the key was reserved for this process when the round started
	slotRetries uint8         // consecutive immediate retries for a different semaphore slot
}

// step is a waiter's next action: take a lease, ask the nodes, or otherwise sleep until woken.
type step struct {
	take    *Lease
	ask     bool
	backoff time.Duration // maximum time to sleep; 0 means no limit
}

// queueUp is the strategy of blocking calls. It waits in the local queue until the caller acquires
// the resource, ctx is canceled, or waiting can no longer help.
func (c *call) queueUp(ctx context.Context) (*Lease, *failure) {
	w := &c.waiter
	w.call = c
	if !c.params.Fenced {
		w.patience = patienceOf(ctx)
	}

	for {
		lease, failed := w.run(ctx)
		if lease != nil {
			return lease, nil
		}
		if why := w.leave(ctx, failed); why != nil {
			return nil, why
		}
		// A handoff arrived just before the waiter could leave, so it has to take that lease.
	}
}

// run performs the waiter's steps until it has a lease or must give up. failed is the failure of the round
// that made it give up, or nil if it was interrupted while it slept.
func (w *waiter) run(ctx context.Context) (_ *Lease, failed *failure) {
	c := w.call
	for {
		next := w.next()
		switch {
		case next.take != nil:
			if next.take.accept(c.ending) { // Otherwise the lease was lost before this goroutine ran.
				return next.take, nil
			}

		case next.ask:
			lease, failed := c.requestGrant(ctx, grantOptions{})
			if failed == nil && w.resource.semaphore != nil { // The slot has gone to the first waiter.
				continue
			}
			if failed == nil || failed.isFinal() {
				return lease, failed
			}
			w.roundFailed(failed)

		default:
			c.yieldAdmission()
			if !w.sleep(ctx, next.backoff) {
				return nil, nil
			}
		}
	}
}

// next returns the waiter's next step, first adding the waiter to its queue if necessary.
func (w *waiter) next() step {
	core := w.locker.core
	core.mu.Lock()
	defer core.mu.Unlock()

	if lease := w.handed; lease != nil {
		w.handed = nil
		return step{take: lease}
	}
	if w.queue == nil || !w.queue.waiters.has(w) { // A waiter rejoins if the lease that it was handed had ended.
		w.join()
	}

	q := w.queue
	var next step
	if q.acquirer() == w {
		next.backoff = q.backoff()
	}
	next.ask = q.asker() == w
	if next.ask {
		w.asks = true
		q.rounds++
	} else {
		q.wakeAsker() // The acquirer's backoff may just have ended.
	}

	w.reserved = next.ask && q.isReserved()
	if !next.ask && w.wake == nil {
		w.wake = newSignal()
	}
	return next
}

// join appends the waiter to its resource's queue. The core's mu must be held.
func (w *waiter) join() {
	core := w.locker.core
	name := w.resource.queue()
	q := core.queues[name]
	if q == nil {
		q = &localQueue{core: core, name: name, multiHolder: w.resource.semaphore != nil || w.resource.reads}
		if !w.params.Fenced {
			q.turns = new(core.recentTurns.resume(name, w.began.Mono()))
		}
		core.queues[name] = q
	}

	core.beginWatch() // Rounds also start the watch, but there are none during an outage.
	w.queue = q
	q.waiters.pushBack(w)
	if q.turns != nil {
		q.shortenBackoffLocked(w)
	}

	// A semaphore may still have a free slot, so its holders are notified only after a round has
	// failed.
	if len(core.wanted) > 0 && w.resource.semaphore == nil {
		core.notifyHoldersLocked(w.resource.keys[0], w.resource.reads)
	}
}

// sleep blocks until the waiter is woken or backoff elapses; a backoff of 0 means no timeout. It
// returns false if ctx is canceled or the Locker is closed first.
func (w *waiter) sleep(ctx context.Context, backoff time.Duration) bool {
	var due <-chan time.Time
	if backoff > 0 {
		timer := time.NewTimer(backoff)
		defer timer.Stop()
		due = timer.C
	}

	select {
	case <-w.wake:
	case <-due:
	case <-ctx.Done():
		return false
	case <-w.locker.open.Done():
		return false
	}
	return true
}

// watchReservation reports whether the resource has been reserved for this process since the acquirer's step began.
// If not, w.wake signals when to look again. The core's mu must be held.
func (w *waiter) watchReservation() bool {
	w.reserved = w.queue.isReserved()
	if w.wake == nil {
		w.wake = newSignal()
	}
	return w.reserved
}

// accept completes a handoff on the receiving side. It returns false if the lease is no longer
// held.
func (lease *Lease) accept(e *ending) bool {
	lease.attempt.mu.Lock()
	defer lease.attempt.unlockMu()
	if lease.err() != nil {
		return false
	}
	lease.acquired = clock.Now()
	lease.attempt.ending = e
	return true
}

// maxSlotRetries is how many times in a row a waiter may try another semaphore slot without backing off.
const maxSlotRetries = 3

// roundFailed records the failure of the acquirer's last round, which determines when it retries. If
// another semaphore slot appears to be free, the retry is immediate, up to maxSlotRetries times in a row.
func (w *waiter) roundFailed(failed *failure) {
	q := w.queue
	q.core.mu.Lock()
	defer q.core.mu.Unlock()

	w.endRound()
	if q.acquirer() != w { // The acquirer waits for the backoff, or starts the next round.
		defer q.changed()
	}
	if w.handed != nil { // Another round has won this waiter a slot.
		return
	}

	w.slotRetries++
	if failed.otherSlot && w.slotRetries <= maxSlotRetries {
		return
	}
	w.slotRetries = 0

	now := clock.Now()
	if q.turns != nil {
		failed = failed.withHolderOf(q.lastFailure) // Most polls in Plain mode do not read the holder.
	}
	q.lastFailure = failed
	if q.others == nil {
		q.others = q.core.newOthersWait(now, w.resource)
	}

	// Notifications are useful only if another owner holds the key. A round without a quorum suggests
	// that the nodes are struggling, and opening another connection to each would make matters worse.
	if w.params.Fenced && errors.Is(failed.cause, ErrHeld) {
		q.core.subscribeLocked()
	}
	if w.resource.semaphore != nil && errors.Is(failed.cause, ErrHeld) {
		q.core.notifySlotHolderLocked(q)
	}

	q.others.recordFailure(now, failed, q.turns)
}

// beginRound is called when owner's round is about to be sent. It returns the process's position in the nodes' wait
// queues, or nil if the round does not join them. The core's mu must be held.
func (q *localQueue) beginRound(owner *node.Owner) *node.Place {
	defer q.wakeAsker() // The round has claimed its slot, so the next one can start.
	switch {
	case q.others == nil:
		return nil
	case q.rounds > 1: // Concurrent rounds would reach the queues in different orders, and split the reservations.
		q.others.wait.BeginRound()
		q.others.mayHaveLeft = true
		return nil
	}
	return q.others.beginRound(owner)
}

// endRound records that the waiter is no longer asking the nodes, if it was. The core's mu must be held.
func (w *waiter) endRound() {
	if w.asks {
		w.asks = false
		w.queue.rounds--
	}
}

// leave removes the waiter from its queue when the call has to give up, and returns the failure to
// report. failed is the failure of the round that just ended, if any. If a handoff arrived first,
// leave returns nil, and the caller must take the lease.
func (w *waiter) leave(ctx context.Context, failed *failure) *failure {
	q := w.queue
	ended := ctx.Err() != nil // ctx may be user code, so call it before locking.

	q.core.mu.Lock()
	if w.handed != nil {
		w.endRound()
		q.changed()
		q.core.mu.Unlock()
		return nil
	}
	blocked := q.core.limiter.whyBlocked()
	why := q.waitReason(w, blocked)
	w.endRound()
	q.remove(w)
	q.core.mu.Unlock()

	switch {
	case ended: // Report the most specific reason that is known.
		return cmp.Or(why, failed, blocked, w.lastFailure, notAsked).withContext(ctx)
	case q.core.isClosed():
		return lockerClosed
	}
	return failed
}

// acquirer returns the waiter responsible for contacting the nodes, now or after its backoff.
// Unless the queue is multiHolder, there is no acquirer while a lease from this queue is held.
// Leases from calls that bypass the queue, such as TryLock, do not count: the acquirer waits for
// them as if another process held them.
func (q *localQueue) acquirer() *waiter {
	if q.leases > 0 && !q.multiHolder {
		return nil
	}
	return q.waiters.first
}

// asker returns the waiter that may start a round now, or nil.
func (q *localQueue) asker() *waiter {
	first := q.acquirer()
	switch {
	case first == nil || q.backoff() > 0:
		return nil
	case q.rounds == 0:
		return first
	case first.resource.semaphore != nil:
		return q.nextSlotAsker()
	}
	return nil
}

func (q *localQueue) wakeAsker() {
	if q.rounds == 0 { // The asker is the acquirer, which has its own timer.
		return
	}
	if w := q.asker(); w != nil {
		w.wake.notify()
	}
}

// backoff returns how long the acquirer must wait before its next round, or 0 if it may start now.
func (q *localQueue) backoff() time.Duration {
	if q.others == nil {
		return 0
	}
	return q.others.wait.Next(clock.Now())
}

// isReserved reports whether a node may have reserved the resource for this process.
func (q *localQueue) isReserved() bool { return q.others != nil && q.others.wait.Reserved() }

// remove removes w from the queue.
func (q *localQueue) remove(w *waiter) {
	// The report on long waits resumes behind the last waiter that it has covered, which must stay in the list.
	if q.reported != nil && q.reported.upTo == w {
		q.reported.upTo = w.ahead
	}
	q.waiters.remove(w)
	q.changed()
}

// changed wakes the acquirer. Call it when a waiter leaves, a lease ends, or the acquirer may be able to
// ask sooner. When the last waiter is gone, it removes the process from the nodes' wait queues. It deletes
// the queue once there are no leases either.
func (q *localQueue) changed() {
	if w := q.acquirer(); w != nil {
		w.wake.notify()
	}
	if !q.waiters.isEmpty() {
		q.wakeAsker()
		return
	}

	if q.others != nil {
		q.others.stop()
		q.others = nil
	}

	isRegistered := q.core.queues[q.name] == q // Never delete a newer queue for the same key.
	if q.leases == 0 && q.rounds == 0 && isRegistered {
		delete(q.core.queues, q.name)
		if q.turns != nil {
			q.pauseTurnLocked()
		}
	}
}

// leaseBegan records that w has acquired a lease, and must be paired with a call to leaseEnded. The
// next waiter proceeds immediately only if the queue is multiHolder. leaseBegan reports false if the lease is a
// semaphore's slot that nobody needs any more. a.mu must be held.
func (q *localQueue) leaseBegan(now clock.Instant, w *waiter, a *attempt) (isNeeded bool) {
	q.core.mu.Lock()
	defer q.core.mu.Unlock()

	w.endRound()
	q.leases++
	if q.lastFailure != nil && errors.Is(q.lastFailure.cause, ErrHeld) {
		q.lastHeld = now.Mono() // The other waiters still need a reason when lastFailure is gone.
	}
	q.lastFailure = nil

	if q.turns != nil {
		hasClaim := q.turns.RecordWin(now, a.machine.Started())
		if hasClaim {
			q.withdrawClaim()
		}
	}
	if q.others != nil {
		q.others.recordWon(a)
		if q.multiHolder { // For fairness, the next caller queues behind the other processes.
			q.others.place = q.core.newPlace(now)
		}
	}

	if w.resource.semaphore != nil {
		return q.passSlot(w, a)
	}
	q.remove(w)
	if w.resource.reads {
		q.shareLease(a)
	}
	return true
}

// leaseEnded records that a lease has ended, which allows the next waiter to contact the nodes.
func (q *localQueue) leaseEnded(now clock.Instant) {
	q.core.mu.Lock()
	defer q.core.mu.Unlock()

	q.leases--
	q.lastHeld = now.Mono()
	if q.others != nil && !q.multiHolder { // For fairness, the next caller queues behind the other processes.
		q.others.restart(now)
	}
	q.changed()
}

// handOff transfers a's lease to the first eligible waiter. It returns that waiter's new Lease, or
// nil if no handoff is possible. a.mu must be held.
func (q *localQueue) handOff(a *attempt, now clock.Instant) *Lease {
	q.core.mu.Lock()
	defer q.core.mu.Unlock()

	for w := range q.waiters.foremost {
		wantsSameLease := w.resource.slots == a.resource.slots && *w.params == *a.params()
		if w.asks || !wantsSameLease {
			continue
		}
		if !a.machine.Handoff(now) {
			return nil
		}
		return q.hand(w, a)
	}
	return nil
}

// hand removes w from the queue, gives it a new Lease on a, and returns that Lease. a.mu must be
// held.
func (q *localQueue) hand(w *waiter, a *attempt) *Lease {
	q.give(w, &Lease{attempt: a, record: w.record, quiet: w.quiet, fence: a.fence(), handoff: true})
	return w.handed
}

// give removes w from the queue, and wakes it to take lease.
func (q *localQueue) give(w *waiter, lease *Lease) {
	w.handed = lease
	q.remove(w)
	w.wake.notify()
}

// waitReason returns the reason that w is waiting, which is the first of the following that
// applies:
//
//  1. The acquirer cannot start a round, because no majority is granting locks.
//  2. The acquirer's last round failed, and this process has not acquired the resource since.
//  3. This process holds the resource, or has held it since the call started.
//
// It returns nil until the first round is decided. blocked is the result of
// [concurrencyLimiter.whyBlocked].
func (q *localQueue) waitReason(w *waiter, blocked *failure) *failure {
	acquirer := q.acquirer()
	isOutage := blocked != nil && blocked != overloaded

	// An acquirer that is backing off would be waiting even without the outage.
	wantsToAsk := acquirer != nil && (acquirer.asks || q.backoff() == 0)
	if isOutage && wantsToAsk {
		return blocked
	}

	if q.lastFailure != nil {
		return q.lastFailure
	}

	// A reader never waits for other readers in this process.
	waitsBehindLease := q.leases > 0 && w != acquirer && !w.asks
	wasHeldMeanwhile := q.lastHeld > w.began.Mono()
	isHeldHere := !w.resource.reads && (waitsBehindLease || wasHeldMeanwhile)
	if isHeldHere {
		return heldHere
	}
	return nil
}

// queueOf returns the name of key's wait queue. All slots of a semaphore share one queue. This must
// match lua/queue.lua.
func queueOf(key string) string {
	if strings.HasPrefix(key, schema.Prefix) { // Such a key is a semaphore's slot, or schema.ChangeKey.
		return key[:strings.LastIndexByte(key, '/')+1]
	}
	return key
}
