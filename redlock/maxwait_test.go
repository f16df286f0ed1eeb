package redlock_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

type lockerCall func(ctx context.Context, l *redlock.Locker) error

func errorOf[T any](_ T, err error) error { return err }

func noWork(context.Context, *redlock.Lease) error { return nil }

// waitingCalls wait for the key "k", or for the only slot of the semaphore "k".
var waitingCalls = map[string]lockerCall{
	"Lock":    func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.Lock(ctx, "k")) },
	"Do":      func(ctx context.Context, l *redlock.Locker) error { return l.Do(ctx, "k", noWork) },
	"RLock":   func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.RLock(ctx, "k")) },
	"RDo":     func(ctx context.Context, l *redlock.Locker) error { return l.RDo(ctx, "k", noWork) },
	"LockAll": func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.LockAll(ctx, "a", "k")) },
	"Acquire": func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.Semaphore("k", 1).Acquire(ctx)) },
}

// MaxWait ends the wait of every kind of call, and the error still says why the call had to wait.
func TestMaxWaitEndsTheWait(t *testing.T) {
	for name, call := range waitingCalls {
		for fault, want := range map[memory.Fault]error{memory.Healthy: redlock.ErrHeld, memory.Cut: redlock.ErrNoQuorum, memory.Hung: redlock.ErrNoQuorum} {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 1)
				holder, _ := nodes.process(t, redlock.Config{}, 0)
				mustLock(t, holder, "k")
				must(holder.Semaphore("k", 1).Acquire(t.Context()))
				l, links := nodes.process(t, redlock.Config{MaxWait: 2 * time.Second}, time.Millisecond)
				links[0].SetFault(fault)
				for limit, l := range map[time.Duration]*redlock.Locker{2 * time.Second: l.WithTTL(time.Second), time.Second: l.WithMaxWait(time.Second)} {
					began := time.Now()
					err := call(t.Context(), l)
					if took := time.Since(began); !errors.Is(err, want) || !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "MaxWait") || took != limit {
						t.Errorf("%s with fault %d: after %v, want %v: %v", name, fault, took, limit, err)
					}
				}
				if nodes[0].Exists("a") && fault == memory.Healthy {
					if time.Sleep(time.Second); nodes[0].Exists("a") {
						t.Errorf("%s left a key behind", name)
					}
				}
			})
		}
	}
}

// MaxWait limits neither the work nor the calls that are meant to wait indefinitely.
func TestMaxWaitSparesTheWork(t *testing.T) {
	for name, run := range map[string]func(ctx context.Context, l *redlock.Locker, work func(context.Context) error) error{
		"Do": func(ctx context.Context, l *redlock.Locker, work func(context.Context) error) error {
			return l.WithMaxWait(6*time.Second).Do(ctx, "k", func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
		},
		"no limit": func(ctx context.Context, l *redlock.Locker, work func(context.Context) error) error {
			return l.WithMaxWait(0).Do(ctx, "k", func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
		},
		"Once": func(ctx context.Context, l *redlock.Locker, work func(context.Context) error) error {
			return l.Once(ctx, "job", time.Hour, work)
		},
		"Elect": func(ctx context.Context, l *redlock.Locker, work func(context.Context) error) error {
			return l.Elect(ctx, "k", func(ctx context.Context, _ uint64) error { return work(ctx) })
		},
		"Spread": func(ctx context.Context, l *redlock.Locker, work func(context.Context) error) error {
			return l.Spread(ctx, "k", listOf("1"), func(ctx context.Context, _ string) error { return work(ctx) })
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 1)
			holder, _ := nodes.process(t, redlock.Config{}, 0)
			must(holder.LockAll(t.Context(), "k", "k1"))
			time.AfterFunc(5*time.Second, func() { _ = holder.Close() })
			var log logBook
			l, _ := nodes.process(t, redlock.Config{MaxWait: time.Second, Logger: log.logger()}, 0)
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			finished := false
			err := run(ctx, l, func(ctx context.Context) error {
				defer stop()
				_, hasDeadline := ctx.Deadline()
				finished = timing.Sleep(ctx, time.Minute) && !hasDeadline
				return nil
			})
			if !finished || (err != nil && !errors.Is(err, context.Canceled)) {
				t.Errorf("%s: finished: %t; %v", name, finished, err)
			}
			if isQuiet := name == "Elect" || name == "Spread"; isQuiet && log.String() != "" {
				t.Errorf("%s logged %q, although waiting is its job", name, log.String())
			}
		})
	}
}

func TestNegativeMaxWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := testutil.Locker(t, redlock.Config{}, testutil.Start(t, "a").Options("a")...)
		for _, err := range []error{
			errorOf(redlock.Dial([]string{"a:1"}, redlock.Config{MaxWait: -1})),
			errorOf(l.WithMaxWait(-1).WithTTL(time.Second).Lock(t.Context(), "k")),
		} {
			if err == nil || !strings.Contains(err.Error(), "MaxWait -1ns is negative") {
				t.Errorf("got %v", err)
			}
		}
	})
}
