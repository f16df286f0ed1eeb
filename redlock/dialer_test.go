package redlock_test

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests Dialers that behave differently from a net.Dialer, as tunnels and cloud connectors do.

// The error does not tell dropped packets from a stall. A Dialer that has a handshake must therefore
// be called rarely, and recovers through TCP's retransmissions.
func TestDialerThatReturnsTheContextsError(t *testing.T) {
	for handshake, want := range map[time.Duration]time.Duration{0: 3 * time.Second, 5 * time.Millisecond: 8100 * time.Millisecond} {
		inPhases(t, 20, time.Minute, func(t *testing.T, phase time.Duration) {
			to, paths := newRemoteSite(t, 1).options(time.Millisecond)
			dial := to[0].Dialer
			to[0].Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
				c, err := dial(ctx, network, addr)
				if err != nil {
					return nil, cmp.Or(ctx.Err(), err)
				}
				time.Sleep(handshake)
				return c, nil
			}
			l := testutil.Locker(t, redlock.Config{}, to...)
			mustUnlock(t, mustLock(t, l, "warm up"))
			time.Sleep(time.Second)
			paths[0].Begin(memory.DeadPath)
			healed := time.Now().Add(time.Minute + phase)
			time.AfterFunc(time.Until(healed), paths[0].Heal)
			must(l.Lock(t.Context(), "k"))
			if took := time.Since(healed); took > want {
				t.Errorf("handshake of %v, phase %v: Lock took %v after the outage, want at most %v", handshake, phase, took, want)
			}
		})
	}
}

// A dial that is stuck holds up neither a renewal, nor TryLock, nor Close.
func TestDialerThatIgnoresItsContext(t *testing.T) {
	inPhases(t, 20, redlock.DefaultTTL/2, func(t *testing.T, outage time.Duration) {
		to, paths := newRemoteSite(t, 1).options(time.Millisecond)
		dial := to[0].Dialer
		var isStuck atomic.Bool
		to[0].Dialer = func(_ context.Context, network, addr string) (net.Conn, error) {
			if isStuck.Load() {
				time.Sleep(2 * time.Minute)
			}
			return dial(context.Background(), network, addr)
		}
		l := testutil.Locker(t, redlock.Config{}, to...)
		lease := mustLock(t, l, "k")
		time.Sleep(3 * time.Second)
		isStuck.Store(true)
		paths[0].Reset()
		time.AfterFunc(outage, func() { isStuck.Store(false) })
		began := time.Now()
		if _, _ = l.TryLock(t.Context(), "other"); time.Since(began) > 4*redlock.DefaultNodeTimeout {
			t.Errorf("outage of %v: TryLock took %v", outage, time.Since(began))
		}
		if time.Sleep(redlock.DefaultTTL); lease.Err() != nil {
			t.Errorf("outage of %v: %v", outage, lease.Err())
		}
		began = time.Now()
		if err := l.Close(); err != nil || time.Since(began) > time.Second {
			t.Errorf("outage of %v: Close returned %v after %v", outage, err, time.Since(began))
		}
	})
}

// Close gets its last chances before its own deadline, which is earlier than the lease's.
func TestCloseOutlastsAHungHandshake(t *testing.T) {
	inPhases(t, 9, 4500*time.Millisecond, func(t *testing.T, phase time.Duration) {
		to, paths := newRemoteSite(t, 1).options(time.Millisecond)
		dial := to[0].Dialer
		var hangs atomic.Bool
		to[0].Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			if hangs.Load() {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			time.Sleep(3 * time.Millisecond) // the handshake
			return dial(ctx, network, addr)
		}
		l := testutil.Locker(t, redlock.Config{}, to...)
		mustLock(t, l, "k")
		time.Sleep(3 * time.Second)
		hangs.Store(true)
		paths[0].Reset()
		outage := 300*time.Millisecond + phase
		time.AfterFunc(outage, func() { hangs.Store(false) })
		if err := l.Close(); err != nil {
			t.Errorf("outage of %v: %v", outage, err)
		}
	})
}
