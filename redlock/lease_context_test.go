package redlock_test

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// This file tests a lease's context, which is canceled before another client can get the key (R8).

// A holder's context is canceled before the next holder in the same process gets the lock.
func TestContextEndsBeforeHandoff(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		first := testutil.Lock(t, l, "k")
		ctx := first.Context(t.Context())
		late := make(chan bool)
		go func() { testutil.Lock(t, l, "k"); late <- ctx.Err() == nil }()
		time.Sleep(time.Millisecond)
		go func() { _ = first.Unlock(t.Context()) }()
		if <-late {
			t.Error("two callers have a context that says that they hold the lock")
		}
	})
}

// A holder whose nodes hang is notified in time, with the reason.
func TestHolderOfHungNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{NoRenew: true}, 0)
		lease := testutil.Lock(t, l, "k")
		began, left := time.Now(), lease.Left()
		nodes[0].SetFault(memory.Hung)
		nodes[1].SetFault(memory.Hung)
		err := lease.Extend(t.Context())
		if !errors.Is(err, redlock.ErrLost) || !errors.Is(err, redlock.ErrNoQuorum) || !strings.Contains(err.Error(), "(TTL)") {
			t.Errorf("Extend = %v, want ErrLost and ErrNoQuorum, with a mention of (TTL)", err)
		}
		if took := time.Since(began); took != left {
			t.Errorf("told after %v, and the lease had %v", took, left)
		}
	})
}

// After a pause, a holder may run before the lease's timer does. However it asks the context, the
// answer changes at the instant when the lease expires.
func TestContextReadsTheClock(t *testing.T) {
	questions := map[string]func(context.Context) bool{
		"Err":       func(ctx context.Context) bool { return ctx.Err() == context.Canceled },
		"Cause":     func(ctx context.Context) bool { return context.Cause(ctx) == redlock.ErrLost },
		"CheckHeld": func(ctx context.Context) bool { return errors.Is(redlock.CheckHeld(ctx, "k"), redlock.ErrLost) },
		"Done": func(ctx context.Context) bool {
			select {
			case <-ctx.Done():
				return true
			default:
				return false
			}
		},
		"a new child": func(ctx context.Context) bool {
			child, cancel := context.WithTimeout(ctx, time.Hour)
			defer cancel()
			return child.Err() != nil
		},
	}
	for question, isCanceled := range questions {
		for _, kind := range []string{"lease", "value", "inner lease"} {
			inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
				var mu sync.Mutex // The holder asks while it holds a mutex that its observer needs.
				l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{Ended: func(context.Context, redlock.Ended) {
					mu.Lock()
					defer mu.Unlock()
				}}})
				lease := testutil.Lock(t, l, "k")
				ctx := lease.Context(t.Context())
				child, cancel := context.WithCancel(ctx)
				defer cancel()
				switch kind {
				case "value":
					ctx = context.WithValue(ctx, requestID{}, 1)
				case "inner lease":
					ctx = testutil.Lock(t, l, "inner").Context(child)
				}
				time.Sleep(3*time.Second + time.Microsecond) // between two renewals
				redlock.StopTimer(lease)
				time.Sleep(lease.Left() - 1)
				early := isCanceled(ctx)
				time.Sleep(time.Nanosecond)
				mu.Lock()
				defer mu.Unlock()
				if onTime := isCanceled(ctx); early || !onTime || child.Err() == nil {
					t.Errorf("%s of %s: canceled early: %t, on time: %t; its child: %v", question, kind, early, onTime, child.Err())
				}
			})
		}
	}
}

// A context reports its own parent's error, even after another parent was canceled.
func TestContextsOfCanceledParents(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := testutil.Lock(t, nodes.Locker(redlock.Config{}), "k")
		for _, timeout := range []time.Duration{time.Hour, 0} {
			parent, cancel := context.WithTimeout(t.Context(), timeout)
			cancel()
			if got := lease.Context(parent).Err(); got != parent.Err() {
				t.Errorf("got %v, want %v", got, parent.Err())
			}
		}
	})
}

func BenchmarkContextErr(b *testing.B) {
	l := redlocktest.Start(b, 1).Locker(redlock.Config{})
	ctx := must(l.Lock(b.Context(), "k")).Context(b.Context())
	for b.Loop() {
		if err := ctx.Err(); err != nil {
			b.Fatal(err)
		}
	}
}

type requestID struct{}

// A context derived from a lease has its own parent's values, and is canceled with that parent or with
// the lease, even when many parents share one cancellation.
func TestContextsOfOneLease(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := testutil.Lock(t, nodes.Locker(redlock.Config{}), "k")
		why := errors.New("the server stops")
		server, stop := context.WithCancelCause(t.Context())
		limited, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		one := lease.Context(context.WithValue(server, requestID{}, 1))
		two := lease.Context(context.WithValue(server, requestID{}, 2))
		late, free := lease.Context(limited), lease.Context(context.Background())
		if one.Value(requestID{}) != 1 || two.Value(requestID{}) != 2 || free.Value(requestID{}) != nil {
			t.Errorf("got values %v, %v and %v", one.Value(requestID{}), two.Value(requestID{}), free.Value(requestID{}))
		}
		if redlock.FromContext(two) != lease {
			t.Error("a context does not lead to its lease")
		}
		child, cancelChild := context.WithCancel(two)
		defer cancelChild()
		stop(why)
		if child.Err() != context.Canceled || context.Cause(child) != why || context.Cause(one) != why || late.Err() != nil {
			t.Errorf("after the end of one parent: got %v, %v, %v and %v", child.Err(), context.Cause(child), context.Cause(one), late.Err())
		}
		time.Sleep(2 * time.Second)
		if late.Err() != context.DeadlineExceeded || free.Err() != nil {
			t.Errorf("after the deadline of one parent: got %v and %v", late.Err(), free.Err())
		}
		mustUnlock(t, lease)
		if free.Err() != context.Canceled || context.Cause(free) != redlock.ErrUnlocked {
			t.Errorf("after the end of the lease: got %v, cause %v", free.Err(), context.Cause(free))
		}
	})
}

// ownContext is a custom context that calls into the lease and is not comparable.
type ownContext struct {
	context.Context
	lease *redlock.Lease
	_     []int
}

func (c ownContext) Done() <-chan struct{} { _ = c.lease.Err(); return c.Context.Done() }

func (c ownContext) Err() error { _ = c.lease.Err(); return c.Context.Err() }

func (c ownContext) Value(key any) any { _ = c.lease.Err(); return c.Context.Value(key) }

// A parent context may be a caller-defined type that uses the lease. Context, Extend and the end of the
// lease must not deadlock on it. The returned contexts can be used as map keys.
func TestContextOfCallersOwnType(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := testutil.Lock(t, nodes.Locker(redlock.Config{}), "k")
		contexts := make(map[context.Context]int)
		for range 3 {
			contexts[lease.Context(t.Context())]++
			contexts[lease.Context(ownContext{Context: t.Context(), lease: lease})]++
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		_ = lease.Extend(ownContext{Context: ended, lease: lease})
		mustUnlock(t, lease)
		if len(contexts) != 4 {
			t.Errorf("got %d contexts, want one for the parent that can be compared, and one for each other", len(contexts))
		}
	})
}

// A long-running leader derives a context for each piece of work, and those contexts are garbage
// collected.
func TestContextsOfLongLease(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := testutil.Lock(t, nodes.Locker(redlock.Config{}), "leader")
		work := func(id int) {
			for _, parent := range []context.Context{context.Background(), t.Context()} {
				_ = lease.Context(context.WithValue(parent, requestID{}, id)).Done()
			}
		}
		work(0)
		before := heap()
		for id := range 20_000 {
			work(id)
		}
		time.Sleep(time.Minute)
		if grown := heap() - before; grown > 1<<20 {
			t.Errorf("40,000 contexts that nobody uses any more keep %d KB", grown>>10)
		}
	})
}

// A nil context panics in the caller's goroutine, as in the standard library.
func TestNilContext(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{})
		var none context.Context
		for name, call := range map[string]func(){
			"Lock":   func() { _, _ = l.Lock(none, "k") },
			"Leader": func() { _, _ = l.Leader(none, "k") },
			"Check":  func() { _, _ = l.Check(none) },
			"Init":   func() { _ = l.SkipRestartWait(none) },
		} {
			func() {
				defer func() {
					if recover() == nil {
						t.Errorf("%s does not panic", name)
					}
				}()
				call()
			}()
		}
	})
}

// wantHeld checks what CheckHeld returns for key, and that an error names the key and says why.
func wantHeld(t *testing.T, ctx context.Context, key string, want error, why string) {
	t.Helper()
	err := redlock.CheckHeld(ctx, key)
	matchesBoth := errors.Is(err, redlock.ErrLost) && errors.Is(err, redlock.ErrUnlocked)
	if !errors.Is(err, want) || matchesBoth || err != nil && !strings.HasSuffix(err.Error(), `"`+key+`": `+why) {
		t.Errorf("%s: got %v, want %v and %q", key, err, want, why)
	}
}

func TestCheckHeld(t *testing.T) {
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			cfg := redlock.Config{Mode: mode, Logger: silent}
			l, other := nodes.Locker(cfg), nodes.Locker(cfg)
			wantHeld(t, t.Context(), "a", redlock.ErrUnlocked, "the context has no lease: lock the key, and pass on the context from Do or Lease.Context")

			outer, inner := testutil.Lock(t, l, "a"), testutil.Lock(t, other, "b")
			child, cancel := context.WithCancel(outer.Context(t.Context()))
			ctx := context.WithoutCancel(inner.Context(child))
			cancel()
			wantHeld(t, child, "a", nil, "")
			wantHeld(t, ctx, "a", nil, "")
			wantHeld(t, ctx, "b", nil, "")
			wantHeld(t, ctx, "c", redlock.ErrUnlocked, `the context has a lease only on "b", "a"`)

			nodes.CutOff(other)
			<-inner.Done()
			wantHeld(t, ctx, "a", nil, "")
			wantHeld(t, ctx, "b", redlock.ErrLost, "lease lost")

			// The next goroutine takes over the same owner, which must not revive the first lease.
			next := make(chan *redlock.Lease)
			go func() { next <- must(l.Lock(t.Context(), "a")) }()
			time.Sleep(time.Millisecond)
			if err := outer.Unlock(t.Context()); err != nil {
				t.Fatal(err)
			}
			again := <-next
			wantHeld(t, ctx, "a", redlock.ErrUnlocked, "the lease has already been unlocked")
			wantHeld(t, again.Context(ctx), "a", nil, "")
			wantHeld(t, outer.Context(again.Context(t.Context())), "a", nil, "")

			l.Close()
			wantHeld(t, again.Context(ctx), "a", redlock.ErrUnlocked, "the locker has been closed")
		})
	}
}

func TestCheckHeldWithEveryKindOfLock(t *testing.T) {
	type work = func(context.Context) error
	under := func(ctx context.Context, fn work) func(*redlock.Lease, error) error {
		return func(lease *redlock.Lease, err error) error {
			return errors.Join(err, fn(lease.Context(ctx)), lease.Unlock(ctx))
		}
	}
	const key = "jobs/1"
	for kind, hold := range map[string]func(context.Context, *redlock.Locker, work) error{
		"RLock": func(ctx context.Context, l *redlock.Locker, fn work) error { return under(ctx, fn)(l.RLock(ctx, key)) },
		"LockAll": func(ctx context.Context, l *redlock.Locker, fn work) error {
			return under(ctx, fn)(l.LockAll(ctx, "a", key, "z"))
		},
		"Semaphore": func(ctx context.Context, l *redlock.Locker, fn work) error {
			return under(ctx, fn)(l.Semaphore(key, 2).Acquire(ctx))
		},
		"a resumed slot": func(ctx context.Context, l *redlock.Locker, fn work) error {
			return under(ctx, fn)(l.Resume(ctx, must(must(l.Semaphore(key, 2).Acquire(ctx)).Detach(ctx))))
		},
		"Once": func(ctx context.Context, l *redlock.Locker, fn work) error { return l.Once(ctx, key, time.Hour, fn) },
		"Elect": func(ctx context.Context, l *redlock.Locker, fn work) error {
			return l.Elect(ctx, key, func(ctx context.Context, _ uint64) error { return fn(ctx) })
		},
		"Spread": func(ctx context.Context, l *redlock.Locker, fn work) error {
			ctx, stop := context.WithCancel(ctx)
			defer stop()
			list := func(context.Context) ([]string, error) { return []string{"1"}, nil }
			_ = l.Spread(ctx, "jobs/", list, func(ctx context.Context, _ string) error { // returns ctx's error
				defer stop()
				return fn(ctx)
			})
			return nil
		},
	} {
		t.Run(kind, func(t *testing.T) {
			inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
				kept := t.Context()
				err := hold(t.Context(), nodes.Locker(redlock.Config{Logger: silent}), func(ctx context.Context) error {
					kept = ctx
					wantHeld(t, ctx, key, nil, "")
					if err := redlock.CheckHeld(ctx, "jobs/"); !errors.Is(err, redlock.ErrUnlocked) {
						t.Errorf("another key: got %v", err)
					}
					return nil
				})
				if err != nil {
					t.Fatal(err)
				}
				wantHeld(t, kept, key, redlock.ErrUnlocked, "the lease has already been unlocked")
			})
		})
	}
}
