package redlock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// The function for a key that was removed from the list does not return, and so occupies a slot in its
// process. A new key that does not fit there goes to another process with room.
func TestSpreaderStuckKeyHidesNoOrphan(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 2)
		var hangs atomic.Bool
		end := make(chan struct{})
		defer close(end)
		a := m.start("a", redlock.SpreadConfig{MaxKeys: 1, Serve: func(ctx context.Context, key string) error {
			err := m.own(ctx, "a", key)
			if hangs.Load() {
				<-end
			}
			return err
		}})
		b := m.start("b", redlock.SpreadConfig{MaxKeys: 10})
		time.Sleep(warmUp + settling)
		m.expect("a:1 b:1")
		hangs.Store(true)
		m.setKeys([]string{"x", "y", "z"}) // a is assigned one of them.
		time.Sleep(redlock.DefaultTTL)
		if owners := m.now(); len(owners) != 3 {
			t.Errorf("of 3 keys, these are served: %v; Unowned is %d on a and %d on b", owners, a.share.Load().Unowned, b.share.Load().Unowned)
		}
	})
}

// A key that was removed from the list does not offset an unowned listed key in Unowned.
func TestSpreaderStuckKeyIsNotCounted(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 1)
		a := m.start("a", redlock.SpreadConfig{MaxKeys: 1, Serve: func(context.Context, string) error {
			<-t.Context().Done()
			return nil
		}})
		time.Sleep(settling)
		m.setKeys([]string{"x"})
		time.Sleep(settling)
		if share := a.share.Load(); share.Owned != 1 || share.Unowned != 1 {
			t.Errorf("got %+v", share)
		}
	})
}
