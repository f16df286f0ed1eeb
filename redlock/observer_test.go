package redlock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// If the observer panics, the caller gets no lease, and none is leaked.
func TestObserverPanics(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		var panics atomic.Bool
		l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{
			Locked: func(_ context.Context, told redlock.Locked) {
				if panics.Load() {
					panic(told.Key)
				}
			},
		}})
		mustUnlock(t, mustLock(t, l, "k"))
		panics.Store(true)
		func() {
			defer func() { _ = recover() }()
			_, _ = l.Lock(t.Context(), "k")
			t.Error("the observer did not panic")
		}()
		panics.Store(false)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := l.Lock(ctx, "k"); err != nil {
			t.Error(err)
		}
	})
}
