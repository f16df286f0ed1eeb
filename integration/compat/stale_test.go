package compat

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// With real leases and their tokens, each recipe accepts a holder until its rival has used the data. It
// then rejects the holder, although that still believes it has the lock.
func (d database) testStaleHolders(t *testing.T) {
	nodes := redlocktest.Start(t, 3)
	nodes.AllowStaleHolders()
	cfg := redlock.Config{TTL: time.Hour, MaxTTL: time.Hour, NodeTimeout: time.Minute}
	first, second := nodes.Locker(cfg), nodes.Locker(cfg)
	for _, c := range []struct{ holder, rival string }{{"Write", "Write"}, {"Raise", "Raise"}, {"Write", "Read"}, {"Read", "Write"}} {
		key := c.holder + " before " + c.rival
		t.Run(key, func(t *testing.T) {
			_, err := d.Exec("INSERT INTO accounts (id, balance) VALUES ('" + key + "', 0)")
			must(t, err)
			holder := lockFor(t, first, c.holder, key)
			// If a slow node has granted a larger token, only a renewal shows the nodes that the holder won without it.
			must(t, holder.Extend(t.Context()))
			rival := lockFor(t, second, c.rival, key)
			checkStale(t, 0, d.follow(t, c.holder, holder), false)
			checkStale(t, 1, d.follow(t, c.rival, rival), false)
			checkStale(t, 2, d.follow(t, c.holder, holder), true)
			checkStale(t, 3, d.follow(t, c.rival, rival), false)
			must(t, holder.Unlock(t.Context()))
		})
	}
}

func lockFor(t *testing.T, locker *redlock.Locker, recipe, key string) *redlock.Lease {
	lock := locker.TryLock
	if recipe == "Read" {
		lock = locker.TryRLock
	}
	lease, err := lock(t.Context(), key)
	must(t, err)
	return lease
}

// follow runs a recipe on the row that is named after the lease's key.
func (d database) follow(t *testing.T, recipe string, lease *redlock.Lease) error {
	v := values{"id": lease.Key(), "fence": lease.Fence(), "amount": 1}
	switch recipe {
	case "Read":
		_, err := d.read(t, v)
		return err
	case "Write":
		return fencing.Written(d.exec(t.Context(), d, "Write", v))
	}
	tx := d.begin(t)
	defer tx.Rollback()
	if err := d.raise(t.Context(), tx, lease.Key(), lease.Fence()); err != nil {
		return err
	}
	return tx.Commit()
}
