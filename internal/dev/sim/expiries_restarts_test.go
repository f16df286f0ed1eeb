package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file simulates a process with far more unwatched leases than its budget can renew, while one node
// at a time restarts empty or is unreachable. Unlike expiries_check_test.go, it does not excuse a node that
// has lost data: once the node has been healthy for [settled], it must have every key again.

// crowd is a process and its unwatched leases.
type crowd struct {
	*process
	r      *rand.Rand
	rival  *process
	leases []*redlock.Lease
}

// runCrowd must be called while the nodes are healthy.
func (w *simulation) runCrowd(r *rand.Rand) {
	c := &crowd{process: w.launchSmall(1001, w.maxTTL), rival: w.launchSmall(1002, w.maxTTL), r: r}
	defer c.close()
	defer c.rival.close()

	// After a split vote, a lease has a bare majority until its first renewal, even if it is watched.
	c.lockMore(200+r.IntN(200), true)
	time.Sleep(2 * protocol.RenewalInterval(w.maxTTL))

	for _, n := range shuffled(r, w.nodes) {
		c.lockMore(r.IntN(20), false)
		time.Sleep(pick(r, usualTrip, upTo(r, w.maxTTL)))
		c.disturb(n)
		time.Sleep(settled)
		c.checkStored()
	}

	for _, lease := range c.leases {
		if err := lease.Unlock(context.Background()); err != nil && !w.failed() {
			w.broken("%s did not survive a rolling restart: %v", lease.Key(), err)
		}
	}
}

// lockMore locks count new keys. If isContended is set, the rival tries some of them at the same time.
func (c *crowd) lockMore(count int, isContended bool) {
	for range count {
		key := fmt.Sprintf("crowd/%03d", len(c.leases))
		var rivals sync.WaitGroup
		if isContended && c.r.IntN(10) == 0 {
			rivals.Go(func() { c.tryAsRival(key) })
		}

		lease, err := c.locker.WithExpiry(time.Hour).WithMaxWait(c.maxTTL).Lock(context.Background(), key)
		rivals.Wait()
		if err != nil {
			c.broken("%s is free and a majority is healthy, but Lock returned %v", key, err)
			return
		}
		c.count(&c.tally.locks)
		c.leases = append(c.leases, lease)
	}
}

func (c *crowd) tryAsRival(key string) {
	if lease, err := c.rival.locker.TryLock(context.Background(), key); err == nil {
		_ = lease.Unlock(context.Background())
	}
}

// disturb restarts n without its data, or only makes it miss some grants.
func (c *crowd) disturb(n *memory.Node) {
	c.count(&c.tally.faults)
	forgets := c.r.IntN(4) > 0

	// A restart without downtime costs the process only a connection.
	if !forgets || c.r.IntN(2) == 0 {
		defer c.setFault(memory.Cut, n)()
		c.lockMore(c.r.IntN(20), false)
		time.Sleep(upTo(c.r, c.maxTTL))
	}
	if forgets {
		c.note("%s restarts empty", names([]*memory.Node{n}))
		n.Restart(true)
	}
}

// checkStored checks that every node has every key, together with its expiry.
func (c *crowd) checkStored() {
	for _, n := range c.nodes {
		var missing []string
		for _, lease := range c.leases {
			if owner, _ := n.Get(lease.Key()); owner != lease.Owner() || n.TTL(lease.Key()) <= c.maxTTL {
				missing = append(missing, lease.Key())
			}
		}
		if len(missing) > 0 && !c.failed() {
			c.broken("%s is healthy, but lacks %d of %d keys, such as %s", names([]*memory.Node{n}), len(missing), len(c.leases), missing[0])
		}
	}
}
