package redlock

import (
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
)

// This file restores the keys of leases that are waiting for the [renewalBudget], once there is a sign that
// a node lacks them. A sweep gives each lease one ordinary renewal, so it cannot undo a deletion or a forced
// unlock. However often sweeps begin, a lease is never renewed more often than if it were watched.

// A sweep renews sweepBatch leases at a time, at up to maxRenewalRate.
const (
	sweepBatch = 100
	sweepPause = sweepBatch * time.Second / maxRenewalRate
)

// beginSweep renews every lease once, because a node may have lost or missed keys at some time after since.
// It does not block.
func (c *core) beginSweep(since clock.Instant) {
	b := &c.budget
	b.mu.Lock()
	defer b.mu.Unlock()

	// The keys that a sweep restores must not start another. If the node has lost its data a second time,
	// the next renewal of a lease that was already swept will show that.
	if since.Mono() < b.sweptAt.Mono() {
		return
	}
	b.sweptAt = clock.Now()
	c.sweepFirstLocked(b.waiting.Len())
}

// sweepFirstLocked has the first count waiting leases renewed outside the budget, whose mu must be held.
func (c *core) sweepFirstLocked(count int) {
	b := &c.budget
	b.urgent = count
	if count > 0 && !b.isSweeping {
		b.isSweeping = true
		time.AfterFunc(sweepPause, c.sweep)
	}
}

// sweep renews the next batch of leases, and schedules itself again until none is left. Close empties the
// queue, which ends the sweep.
func (c *core) sweep() {
	limit := sweepBatch
	if c.sweepMustYield() {
		limit = 0
	}

	batch, isLast := c.budget.nextToSweep(limit)
	for _, a := range batch {
		a.renew(a.lockNow())
		a.unlockMu()
	}
	if !isLast {
		time.AfterFunc(sweepPause, c.sweep)
	}
}

// sweepMustYield reports whether more renewals would fail, or delay those on which other leases depend. At a
// fixed rate, a sweep cost a busy process all of its watched leases.
func (c *core) sweepMustYield() bool {
	isBehind := func(n *node.Node) bool { return n.Down() == nil && n.Backlog() > sweepBatch }
	return c.isMajorityDown() || slices.ContainsFunc(c.group.Members.Load().Voters, isBehind)
}

// nextToSweep dequeues up to limit urgent attempts, and reports whether that ends the sweep.
func (b *renewalBudget) nextToSweep(limit int) (batch []*attempt, isLast bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.urgent = min(b.urgent, b.waiting.Len()) // Leases may have left the queue.
	for range min(limit, b.urgent) {
		batch = append(batch, b.dequeueLocked())
	}

	b.isSweeping = b.urgent > 0
	return batch, !b.isSweeping
}
