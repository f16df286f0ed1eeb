package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// In a burst, at most 2,048 calls are admitted at a time, regardless of their keys. The others return
// when their contexts are canceled or the locker is closed.
func TestAdmission(t *testing.T) {
	type lock func(ctx context.Context, l *redlock.Locker, key string) (*redlock.Lease, error)
	for name, lock := range map[string]lock{
		"Lock": func(ctx context.Context, l *redlock.Locker, key string) (*redlock.Lease, error) {
			return l.Lock(ctx, key)
		},
		"TryLock": func(ctx context.Context, l *redlock.Locker, key string) (*redlock.Lease, error) {
			return l.TryLock(ctx, key)
		},
		"RLock": func(ctx context.Context, l *redlock.Locker, key string) (*redlock.Lease, error) {
			return l.RLock(ctx, key)
		},
		"LockAll": func(ctx context.Context, l *redlock.Locker, key string) (*redlock.Lease, error) {
			return l.LockAll(ctx, key, key+"+")
		},
		"Acquire": func(ctx context.Context, l *redlock.Locker, key string) (*redlock.Lease, error) {
			return l.Semaphore(key, 2).Acquire(ctx)
		},
	} {
		inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
			var began atomic.Int64
			l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{
				Began: func(ctx context.Context, _ redlock.Began) context.Context { began.Add(1); return ctx },
			}})
			nodes.Hang()
			var all sync.WaitGroup
			for i := range 2200 {
				all.Go(func() {
					if _, err := lock(context.Background(), l, fmt.Sprint(i)); !errors.Is(err, redlock.ErrClosed) {
						t.Errorf("%s: got %v, want ErrClosed", name, err)
					}
				})
			}
			synctest.Wait()
			if got := began.Load(); got != 2048 {
				t.Errorf("%s: %d calls have begun", name, got)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()
			if _, err := lock(ctx, l, "late"); !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, redlock.ErrNoQuorum) {
				t.Errorf("%s: got %v while it waits for admission", name, err)
			}
			_ = l.Close()
			all.Wait()
		})
	}
}

// Calls that are waiting for a holder do not block the admission of other calls, and each reports once
// why it is waiting.
func TestWaitersReleaseAdmission(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		const callers = 3000
		var told atomic.Int64
		l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{
			Waiting: func(context.Context, redlock.Waiting) { told.Add(1) },
		}})
		mustLock(t, l, "held")
		var all sync.WaitGroup
		for i := range callers {
			all.Go(func() {
				time.Sleep(time.Duration(i%3) * time.Second)
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(3+i%5)*time.Second)
				defer cancel()
				_, _ = l.Lock(ctx, "held")
			})
		}
		time.Sleep(2500 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		if _, err := l.Lock(ctx, "free"); err != nil {
			t.Error(err)
		}
		all.Wait()
		if got := told.Load(); got != callers {
			t.Errorf("%d callers were told %d times", callers, got)
		}
	})
}

// Calls that find their key held do not all run ahead of a later goroutine, such as the one that reads
// renewal replies.
func TestWaitersFillAdmission(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // makes the goroutine order deterministic
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		const callers = 10_000
		var began atomic.Int64
		l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{
			Began: func(ctx context.Context, _ redlock.Began) context.Context { began.Add(1); return ctx },
		}})
		mustLock(t, l, "held")
		start := make(chan struct{})
		var all sync.WaitGroup
		for range callers {
			all.Go(func() {
				<-start
				_, _ = l.Lock(context.Background(), "held")
			})
		}
		synctest.Wait()
		close(start)
		runtime.Gosched()
		if got := began.Load(); got > callers/2 {
			t.Errorf("%d of %d calls have begun before the next goroutine ran", got, callers)
		}
		_ = l.Close()
		all.Wait()
	})
}

// The holder of a ticket does not wait behind a burst.
func TestTicketSkipsAdmission(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		ticket := must(mustLock(t, l, "k").Detach(t.Context()))
		nodes.Slow(50 * time.Millisecond)
		var all sync.WaitGroup
		for i := range 8000 {
			all.Go(func() { _, _ = l.TryLock(t.Context(), fmt.Sprint(i)) })
		}
		synctest.Wait()
		began := time.Now()
		if _, err := l.Resume(t.Context(), ticket); err != nil || time.Since(began) > 400*time.Millisecond {
			t.Errorf("got %v after %v", err, time.Since(began))
		}
		all.Wait()
	})
}
