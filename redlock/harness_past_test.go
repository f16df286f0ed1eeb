package redlock_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file gives a process the state that a long-running service has, and a new one lacks.

// past is something that a Fenced process has done before a test's fault.
type past struct {
	name          string
	subscriptions int // how many the process has afterward, to each node
	// live makes l do it with a key that only this call uses. rival is another process.
	live func(t *testing.T, l, rival *redlock.Locker, key string)
}

var (
	noPast = past{"new", 0, func(*testing.T, *redlock.Locker, *redlock.Locker, string) {}}

	hasWaited = past{"has waited", 1, func(t *testing.T, l, rival *redlock.Locker, key string) {
		lease := testutil.Lock(t, rival, key)
		if _, err := l.WithMaxWait(time.Second/2).Lock(t.Context(), key); !errors.Is(err, redlock.ErrHeld) {
			t.Fatalf("got %v, want ErrHeld", err)
		}
		mustUnlock(t, lease)
	}}

	// A reader that calls Wanted has two subscriptions, and keeps depending on them.
	watchesForWaiters = past{"watches for waiters", 2, func(t *testing.T, l, _ *redlock.Locker, key string) {
		must(l.RLock(t.Context(), key)).Wanted()
		time.Sleep(time.Second / 2)
	}}

	isWaiting = past{"is waiting", 1, func(t *testing.T, l, rival *redlock.Locker, key string) {
		testutil.Lock(t, rival, key)
		go l.Elect(t.Context(), key, func(ctx context.Context, _ uint64) error { <-ctx.Done(); return nil })
		time.Sleep(time.Second / 2)
	}}

	// Check opens a connection of its own, and the other two leave keys that nobody renews.
	hasLongLivedKeys = past{"has a ticket, a finished job and a check", 0, func(t *testing.T, l, _ *redlock.Locker, key string) {
		must(testutil.Lock(t, l, key+"/ticket").DetachFor(t.Context(), time.Hour))
		testutil.Must(t, l.Once(t.Context(), key+"/job", time.Hour, func(context.Context) error { return nil }))
		must(l.Check(t.Context()))
	}}
)

// withEachPast runs test as a subtest for each past. All but the first count as [testutil.Bulk], and the
// rarer ones are tried only if slow tests are enabled.
func withEachPast(t *testing.T, test func(*testing.T, past)) {
	t.Run(noPast.name, func(t *testing.T) { test(t, noPast) })

	pasts := []past{hasWaited}
	if testutil.SlowTests() {
		pasts = append(pasts, watchesForWaiters, isWaiting, hasLongLivedKeys)
	}
	for _, p := range pasts {
		t.Run(p.name, func(t *testing.T) {
			testutil.Bulk(t)
			test(t, p)
		})
	}
}

// live gives l a past, beside a rival that no fault of l's links affects.
func (nodes site) live(t *testing.T, p past, l *redlock.Locker) {
	rival, _ := nodes.process(t, redlock.Config{}, 0)
	p.live(t, l, rival, "past")
}
