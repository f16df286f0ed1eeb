package redlock

// This file lets a semaphore's waiters ask for different slots at the same time. Otherwise a process would get only
// one slot per round trip, however many were free.
//
// Any of those rounds can lose, so a round does not belong to the waiter that runs it: each slot that is won goes to
// the first waiter. With n rounds in progress, the first n waiters are provided for, and only one behind them starts
// another.

// slotsPerRound is how many slots must appear to be free for each round of a process that competes with others.
// They all see the same slots, so most rounds for the last few would lose. Ten processes keep 84 of 100 slots in use
// with four rounds per lease. Without this limit, they keep 90 in use, but need eight.
const slotsPerRound = 5

// nextSlotAsker is [localQueue.asker] for a semaphore that has rounds in progress. The core's mu must be held.
func (q *localQueue) nextSlotAsker() *waiter {
	first := q.waiters.first
	position := int32(0)
	for w := range q.waiters.foremost {
		if !w.canUseLeaseOf(first) { // Any slot that is won could overtake w.
			return nil
		}
		if position >= q.rounds && !w.asks {
			if t := w.resource.semaphore; t.promisingLocked() >= q.slotsForNextRound(t) {
				return w
			}
			return nil
		}
		position++
	}
	return nil
}

// slotsForNextRound returns how many slots must appear to be free for one more round to start.
func (q *localQueue) slotsForNextRound(t *slotTable) int {
	if q.others == nil || !t.isSharedLocked() { // A process also has to wait if it holds all slots itself.
		return 1
	}
	return slotsPerRound * int(q.rounds)
}

func (w *waiter) canUseLeaseOf(other *waiter) bool {
	return w.resource.slots == other.resource.slots && *w.params == *other.params
}

// passSlot gives the slot that winner's round has won to the first waiter. It reports false if no waiter can use it
// any more. a.mu and the core's mu must be held.
func (q *localQueue) passSlot(winner *waiter, a *attempt) bool {
	for w := range q.waiters.foremost {
		if w.canUseLeaseOf(winner) {
			a.holder.record = w.record
			q.give(w, a.holder)
			return true
		}
	}
	a.holder.record = nil
	return false
}
