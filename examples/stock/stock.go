// Package stock sells items under a lock. Its test finds locking bugs, both on in-memory nodes and under
// redlock chaos. See docs/chaos.md.
package stock

import (
	"context"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// A Store records how many units of each item are left. It rejects stale fencing tokens.
type Store interface {
	Read(ctx context.Context, item string, fence uint64) (int, error)
	Write(ctx context.Context, item string, fence uint64, left int) error
}

// Sell removes one unit of item from the store.
func Sell(ctx context.Context, locker *redlock.Locker, store Store, item string) error {
	return locker.WithMaxWait(5*time.Second).Do(ctx, "stock/"+item, func(ctx context.Context, lease *redlock.Lease) error {
		left, err := store.Read(ctx, item, lease.Fence())
		if err != nil {
			return err
		}
		return store.Write(ctx, item, lease.Fence(), left-1)
	})
}
