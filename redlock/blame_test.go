package redlock_test

import (
	"context"
	"errors"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// Programs may continue without the lock on ErrNoQuorum, so a call whose context is done returns it
// only if the nodes had enough time to respond.
func TestOnlyAnOutageIsNoQuorum(t *testing.T) {
	const roundTrip = 20 * time.Millisecond
	var lease *redlock.Lease
	var ticket string
	calls := map[string]lockerCall{
		"TryLock": func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.TryLock(ctx, "k")) },
		"Once": func(ctx context.Context, l *redlock.Locker) error {
			return l.Once(ctx, "k", time.Minute, func(context.Context) error { return nil })
		},
		"Elect": func(ctx context.Context, l *redlock.Locker) error {
			return l.Elect(ctx, "k", func(context.Context, uint64) error { return nil })
		},
		"Holder":       func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.Holder(ctx, "k")) },
		"Check":        func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.Check(ctx)) },
		"Nodes":        func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.Nodes(ctx)) },
		"Resume":       func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.Resume(ctx, ticket)) },
		"UnlockTicket": func(ctx context.Context, l *redlock.Locker) error { return errorOf(l.UnlockTicket(ctx, ticket)) },
		"Extend":       func(ctx context.Context, _ *redlock.Locker) error { return lease.Extend(ctx) },
	}
	maps.Copy(calls, waitingCalls)
	for name, call := range calls {
		for _, c := range []struct {
			fault    memory.Fault
			faulty   int
			limit    time.Duration
			noQuorum bool
		}{
			{memory.Healthy, 0, 0, false},
			{memory.Healthy, 0, roundTrip / 2, false},
			{memory.Cut, 1, roundTrip / 2, false},
			{memory.Cut, 3, 0, false},
			{memory.Hung, 2, 15 * roundTrip, true},
		} {
			synctest.Test(t, func(t *testing.T) {
				l, links := startNodes(t, 3).process(t, redlock.Config{}, roundTrip/2)
				lease, ticket = mustLock(t, l, "lease"), must(mustLock(t, l, "ticket").Detach(t.Context()))
				time.Sleep(time.Second)
				for _, link := range links[:c.faulty] {
					link.SetFault(c.fault)
				}
				if c.fault == memory.Cut {
					time.Sleep(2 * time.Second) // A renewal notices that the nodes are down.
				}
				ctx, cancel := context.WithTimeout(t.Context(), c.limit)
				defer cancel()
				err := call(ctx, l)
				if errors.Is(err, redlock.ErrNoQuorum) != c.noQuorum || !errors.Is(err, context.DeadlineExceeded) {
					t.Errorf("%s with %+v: got %v", name, c, err)
				}
			})
		}
	}
}

// A call that has seen an outage reports it, even if its context is done in the middle of a retry.
func TestOutageOutlastsAnInterruptedRetry(t *testing.T) {
	const roundTrip = 200 * time.Millisecond
	for limit := 5 * time.Second; limit < 8*time.Second; limit += roundTrip * 3 / 4 {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 3)
			l, _ := nodes.process(t, redlock.Config{}, roundTrip/2)
			ticket := ticketFor(t, l)
			nodes[0].Restart(false)
			nodes[1].Restart(false)
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			if _, err := l.Resume(ctx, ticket); !errors.Is(err, redlock.ErrNoQuorum) {
				t.Errorf("after %v: got %v", limit, err)
			}
		})
	}
}
