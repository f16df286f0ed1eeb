package redlock_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// While a minority of nodes is down, TryLock still reports that a key is held, and Once still runs the
// job once, even if other nodes fail soon after.
func TestHeldWhileNodesAreDown(t *testing.T) {
	for count, down := range map[int][]int{3: {0}, 5: {0, 3}} {
		inBubble(t, count, func(t *testing.T, nodes *redlocktest.Nodes) {
			a, b := nodes.Locker(redlock.Config{Logger: silent}), nodes.Locker(redlock.Config{Logger: silent})
			nodes.Disconnect(down...)
			mustLock(t, a, "k")
			for range 5 {
				if _, err := b.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrHeld) {
					t.Errorf("%d nodes: got %v want ErrHeld", count, err)
				}
			}
			runs := 0
			once := func(l *redlock.Locker) error {
				return l.Once(t.Context(), "job", 2*time.Second, func(context.Context) error { runs++; return nil })
			}
			first, second := once(a), once(b)
			nodes.Heal()
			nodes.Disconnect(1) // it has the key, which is now on only a minority
			third := once(b)
			if first != nil || !errors.Is(second, redlock.ErrHeld) || third == nil || runs != 1 {
				t.Errorf("%d nodes: got %v, %v, %v and %d runs want one run", count, first, second, third, runs)
			}
		})
	}
}

// Keys with a Redis Cluster hash tag are treated like any other key.
func TestKeysWithHashTags(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		a, b := nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{Logger: silent})
		first, second := mustLock(t, a, "{user}/1"), mustLock(t, a, "{user}/2")
		if first.Key() == second.Key() {
			t.Errorf("got the same key %s twice", first.Key())
		}
		go func() {
			time.Sleep(time.Second)
			mustUnlock(t, first)
			mustUnlock(t, second)
		}()
		start := time.Now()
		if _, err := b.LockAll(t.Context(), "{user}/1", "{user}/2"); err != nil || time.Since(start) > 2*time.Second {
			t.Errorf("got %v after %v", err, time.Since(start))
		}
	})
}
