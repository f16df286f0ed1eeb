package redlock_test

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests connections that deliver only part of a batch's replies, while new connections work.

// lockSetup is a number of masters, and how a process locks on them.
type lockSetup struct {
	nodes  int
	cfg    redlock.Config
	expiry time.Duration // 0 if leases have none
}

var lockSetups = map[string]lockSetup{
	"1 node, Fenced":        {nodes: 1},
	"5 nodes, Fenced":       {nodes: 5},
	"1 node, Plain":         {nodes: 1, cfg: redlock.Config{Mode: redlock.Plain}},
	"1 node, Plain, 1 hour": {nodes: 1, cfg: redlock.Config{Mode: redlock.Plain}, expiry: time.Hour},
}

// inEachSetup runs test once for each of lockSetups, in fake time.
func inEachSetup(t *testing.T, test func(*testing.T, lockSetup)) {
	for name, s := range lockSetups {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, s) })
		})
	}
}

// withExpiry returns l with the setup's expiry, if it has one.
func (s lockSetup) withExpiry(l *redlock.Locker) *redlock.Locker {
	if s.expiry == 0 {
		return l
	}
	return l.WithExpiry(s.expiry)
}

// watchLeases makes leases depend on their renewals, even if they have a long expiry.
func watchLeases(leases ...*redlock.Lease) {
	for _, lease := range leases {
		lease.Done()
	}
}

// throttle delivers size bytes after each gap. If dies is set, only the first piece arrives.
type throttle struct {
	size int
	gap  time.Duration
	dies bool
}

// throttledProcess returns a connected locker, and a function that throttles the replies on its open connections.
func throttledProcess(t *testing.T, s lockSetup) (*redlock.Locker, func(throttle)) {
	var current atomic.Pointer[throttle]
	to, _ := newRemoteSite(t, s.nodes).options(time.Millisecond)
	for _, o := range to {
		dial := o.Dialer
		o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			c, err := dial(ctx, network, addr)
			if err != nil || current.Load() != nil {
				return c, err
			}
			near, far := net.Pipe()
			go relayThrottled(far, c, &current)
			return throttledConn{near, c}, nil
		}
	}

	l := s.withExpiry(testutil.Locker(t, s.cfg, to...))
	mustUnlock(t, mustLock(t, l, "connect"))
	time.Sleep(2 * time.Second)
	return l, func(limit throttle) { current.Store(&limit) }
}

type throttledConn struct {
	net.Conn
	server net.Conn
}

func (c throttledConn) Write(p []byte) (int, error) { return c.server.Write(p) }

func (c throttledConn) Close() error {
	_ = c.server.Close()
	return c.Conn.Close()
}

func relayThrottled(client, server net.Conn, current *atomic.Pointer[throttle]) {
	buffer := make([]byte, 1<<16)
	for {
		n, err := server.Read(buffer)
		if err != nil {
			return
		}

		for data := buffer[:n]; len(data) > 0; {
			limit := current.Load()
			if limit == nil {
				limit = &throttle{size: n}
			}
			time.Sleep(limit.gap)
			size, err := client.Write(data[:min(len(data), limit.size)])
			if err != nil || limit.dies {
				return
			}
			data = data[size:]
		}
	}
}

// Part of a reply does not postpone a holder's last chance beyond its lease.
func TestLastChanceAfterAPartialReply(t *testing.T) {
	inEachSetup(t, func(t *testing.T, s lockSetup) {
		s.cfg.TTL = time.Second
		l, slowDown := throttledProcess(t, s)
		lease := mustLock(t, l, "k")
		watchLeases(lease)

		slowDown(throttle{size: 1, gap: 200 * time.Millisecond, dies: true})
		time.Sleep(3 * time.Second)
		testutil.Must(t, lease.Err())
	})
}

// An idle connection is replaced within the timeout, even if it dies in the middle of a reply.
func TestTryLockAfterAPartialReply(t *testing.T) {
	inEachSetup(t, func(t *testing.T, s lockSetup) {
		l, slowDown := throttledProcess(t, s)

		slowDown(throttle{size: 1, dies: true})
		_, err := l.TryLock(t.Context(), "k")
		testutil.Must(t, err)
	})
}

// Holders leave a connection whose replies arrive too slowly to renew their leases (R9).
func TestLeasesLeaveASteadyTrickle(t *testing.T) {
	inEachSetup(t, func(t *testing.T, s lockSetup) {
		l, slowDown := throttledProcess(t, s)
		leases := holdEvenly(t, l, 300)
		watchLeases(leases...)

		slowDown(throttle{size: 32, gap: 200 * time.Millisecond})
		time.Sleep(15 * time.Second)

		if lost := countLost(leases); lost > 0 {
			t.Errorf("%d of %d leases were lost", lost, len(leases))
		}
	})
}

// Unlock does not wait behind the renewals on such a connection.
func TestUnlockLeavesASteadyTrickle(t *testing.T) {
	inEachSetup(t, func(t *testing.T, s lockSetup) {
		l, slowDown := throttledProcess(t, s)
		for i := range 300 {
			watchLeases(mustLock(t, l, fmt.Sprint("held/", i)))
		}
		lease := mustLock(t, l, "k")

		slowDown(throttle{size: 32, gap: 200 * time.Millisecond})
		time.Sleep(2 * time.Second)

		began := time.Now()
		err := lease.Unlock(t.Context())
		if took := time.Since(began); err != nil || took > time.Second {
			t.Errorf("got %v after %v", err, took)
		}
	})
}

// Lock does not wait forever on a connection that is fast enough for holders, but too slow for new locks.
func TestLockLeavesASteadyTrickle(t *testing.T) {
	inEachSetup(t, func(t *testing.T, s lockSetup) {
		l, slowDown := throttledProcess(t, s)
		watchLeases(holdEvenly(t, l, 300)...)

		slowDown(throttle{size: 128, gap: 100 * time.Millisecond})
		time.Sleep(5 * time.Second)

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := l.Lock(ctx, "k")
		testutil.Must(t, err)
	})
}
