package redlock_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// An hourly job runs for ten minutes, and its process exits during an outage. The next run is never
// skipped. If the outage is short, Close also records that the job has failed.
func TestOnceThenCloseDuringAnOutage(t *testing.T) {
	const atLeast = 45 * time.Minute
	for _, kind := range []memory.Outage{memory.Refusal, memory.Hang, memory.DeadPath} {
		for _, length := range []time.Duration{300 * time.Millisecond, 3 * time.Second, time.Minute} {
			synctest.Test(t, func(t *testing.T) {
				nodes, network := startNodes(t, 3), &memory.Network{}
				l, began := nodes.across(t, network, redlock.Config{}), time.Now()
				_ = l.Once(t.Context(), "hourly", atLeast, func(context.Context) error {
					time.Sleep(10 * time.Minute)
					network.Begin(kind)
					time.AfterFunc(length, network.Heal)
					return errors.New("failed")
				})
				_ = l.Close()
				next, _ := nodes.process(t, redlock.Config{}, 0)
				runAt := func(at time.Duration) error {
					time.Sleep(at - time.Since(began))
					return next.Once(t.Context(), "hourly", atLeast, func(context.Context) error { return nil })
				}
				held, ok := errors.AsType[*redlock.HeldError](runAt(atLeast))
				if !ok || (length < 5*time.Second && !held.Failed) {
					t.Errorf("%v for %v: after atLeast, got %v", kind, length, held)
				}
				if err := runAt(time.Hour); err != nil {
					t.Errorf("%v for %v: the next run is skipped: %v", kind, length, err)
				}
			})
		}
	}
}

// MaxWait limits how long Once blocks before the job starts, including the renewal for a long atLeast.
func TestMaxWaitCoversALongJob(t *testing.T) {
	for _, outage := range []memory.Outage{memory.Hang, memory.Refusal} {
		subtestInFakeTime(t, func(t *testing.T) {
			const rtt, maxWait = 20 * time.Millisecond, time.Second
			l, paths := newRemoteSite(t, 1).process(redlock.Config{MaxWait: maxWait}, rtt)
			mustUnlock(t, mustLock(t, l, "connect"))
			time.Sleep(500 * time.Millisecond)
			time.AfterFunc(rtt*5/4, func() { paths.suffer(outage, time.Minute) }) // just after the grant
			began := time.Now()
			err := l.Once(t.Context(), "job", time.Hour, func(context.Context) error { return nil })
			if took := time.Since(began); took > 2*maxWait || !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%v: Once blocked for %v: %v", outage, took, err)
			}
		})
	}
}

// A long job whose context is canceled because an outer lease was lost still reports why it did not start.
func TestLongJobInsideALostLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rtt = 20 * time.Millisecond
		l, paths := newRemoteSite(t, 1).process(redlock.Config{}, rtt)
		mustUnlock(t, mustLock(t, l, "connect"))
		time.Sleep(500 * time.Millisecond)
		ctx, cancel := context.WithCancelCause(t.Context())
		time.AfterFunc(rtt*5/4, func() { paths.suffer(memory.Refusal, time.Minute) }) // just after the grant
		time.AfterFunc(time.Second, func() { cancel(redlock.ErrLost) })
		err := l.Once(ctx, "job", time.Hour, func(context.Context) error { return nil })
		if !errors.Is(err, redlock.ErrNoQuorum) || errors.Is(err, redlock.ErrLost) {
			t.Errorf("got %v, want ErrNoQuorum and not ErrLost", err)
		}
	})
}
