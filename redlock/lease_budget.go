package redlock

import (
	"container/list"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file limits the renewals of leases that stay valid without them; see
// [protocol.Attempt.ReliesOnExpiry]. A program may leave 100,000 such locks to expire. lease_sweep.go renews
// them sooner if a node lacks their keys.

// budgetPerSecond is how many renewals per second all such leases of a Locker share. With the default
// TTL, that is enough to renew eight of them as often as any other lease.
const budgetPerSecond = 10

// renewalBudget is a FIFO queue for budgetPerSecond permits, each of which can be used once per second.
type renewalBudget struct {
	mu      sync.Mutex // guards the fields below
	used    int        // the permits that have been used within the last second
	waiting list.List  // of *attempt

	urgent     int           // at most this many attempts at the front of waiting are left to sweep
	sweptAt    clock.Instant // a lease that was last renewed by this time must be swept
	isSweeping bool          // whether a call to sweep is scheduled or running
}

// renewWithinBudget renews the lease now if the budget allows it, and otherwise when its turn comes. mu
// must be held.
func (a *attempt) renewWithinBudget(now clock.Instant) {
	place, wait := a.locker.budget.request(a)
	if place == nil {
		a.renew(now)
		return
	}
	a.extendState().budgetPlace = place

	// The lease may not notice a forced unlock for a long time, so local callers must ask the nodes too.
	if wait > a.machine.TTL {
		a.leaveQueue(now)
	}
}

// renew starts a renewal for which no caller waits. mu must be held.
func (a *attempt) renew(now clock.Instant) {
	effects, _ := a.machine.Extend(now)
	a.applyEffects(now, effects)
}

// leaveBudget gives up the lease's place in the budget's queue, if it has one. mu must be held.
func (a *attempt) leaveBudget() {
	if a.extends == nil || a.extends.budgetPlace == nil {
		return
	}

	b := &a.locker.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waiting.Remove(a.extends.budgetPlace)
	a.extends.budgetPlace = nil
}

// request uses a permit and returns nil, or else queues a and returns its place and its expected wait.
// a's mu must be held.
func (b *renewalBudget) request(a *attempt) (place *list.Element, wait time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.used < budgetPerSecond {
		b.used++
		time.AfterFunc(time.Second, b.reusePermit)
		return nil, 0
	}

	missedSweep := a.machine.RenewedAt().Mono() <= b.sweptAt.Mono()
	if missedSweep || a.machine.MayGainANode() {
		a.locker.sweepFirstLocked(b.urgent + 1)
		return b.waiting.PushFront(a), 0
	}

	wait = time.Duration(b.waiting.Len()) * time.Second / budgetPerSecond
	return b.waiting.PushBack(a), wait
}

// reusePermit renews the lease that has waited longest, or frees the permit if none is waiting.
func (b *renewalBudget) reusePermit() {
	a := b.next()
	if a == nil {
		return
	}
	time.AfterFunc(time.Second, b.reusePermit)

	now := a.lockNow()
	defer a.unlockMu()
	a.renew(now)
}

// next dequeues the first waiting attempt. If there is none, it frees a permit and returns nil.
func (b *renewalBudget) next() *attempt {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.waiting.Len() == 0 {
		b.used--
		return nil
	}
	return b.dequeueLocked()
}

// dequeueLocked removes and returns the first waiting attempt, which must exist.
func (b *renewalBudget) dequeueLocked() *attempt {
	b.urgent = max(0, b.urgent-1)
	return b.waiting.Remove(b.waiting.Front()).(*attempt)
}
