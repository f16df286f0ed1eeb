package redlock_test

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests that NodeTimeout limits a node's round trip, not the wait in this process's queue.

func TestTryLockBesideLeases(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		nodes        int
		rtt, timeout time.Duration
	}{{1, 70 * ms, 100 * ms}, {1, 280 * ms, 0}, {1, 450 * ms, 0}, {3, 280 * ms, 0}} {
		subtestInFakeTime(t, func(t *testing.T) {
			site, upTo := newRemoteSite(t, c.nodes), randomDurations(t)
			l, _ := site.process(redlock.Config{NodeTimeout: c.timeout}, c.rtt)
			for i := range 10 {
				mustLock(t, l, fmt.Sprint("held", i))
				time.Sleep(upTo(time.Second))
			}
			for i := range 40 {
				time.Sleep(upTo(time.Second))
				site.servers[0].SetInfo(map[string]string{"sync_full": fmt.Sprint(i / 10)}) // backups
				lease, err := l.TryLock(t.Context(), fmt.Sprint(i))
				if err != nil {
					t.Fatalf("%d nodes at %v, call %d: %v", c.nodes, c.rtt, i, err)
				}
				mustUnlock(t, lease)
			}
		})
	}
}

// The node was near enough for a recheck when it last answered, so the grant takes three round trips.
func TestTryLockAfterABackupOnANodeThatHasBecomeDistant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		site := newRemoteSite(t, 1)
		l, paths := site.process(redlock.Config{}, 0)
		mustUnlock(t, mustLock(t, l, "warm up"))
		paths[0].SetRTT(300 * time.Millisecond)
		time.Sleep(2 * time.Second)
		site.servers[0].SetInfo(map[string]string{"sync_full": "1"})
		if _, err := l.TryLock(t.Context(), "k"); err != nil {
			t.Error(err)
		}
	})
}

func TestTryLockIsBounded(t *testing.T) {
	for timeouts, fault := range map[time.Duration]func(*memory.Node){
		1: func(n *memory.Node) { n.SetFault(memory.Hung) },
		5: func(n *memory.Node) { // It answers in time, but has every grant resent.
			n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				if cmd != "EVALSHA" && cmd != "EVAL" {
					return n.Answer(c, cmd, args...)
				}
				c.WriteError("NOSCRIPT No matching script")
				return true
			})
		},
	} {
		subtestInFakeTime(t, func(t *testing.T) {
			site := newRemoteSite(t, 1)
			l, _ := site.process(redlock.Config{}, 350*time.Millisecond)
			mustUnlock(t, mustLock(t, l, "warm up"))
			fault(site.servers[0])
			began := time.Now()
			_, err := l.TryLock(t.Context(), "k")
			if took, want := time.Since(began), timeouts*redlock.DefaultNodeTimeout; took > want || !errors.Is(err, redlock.ErrNoQuorum) {
				t.Errorf("got %v after %v, want ErrNoQuorum within %v", err, took, want)
			}
		})
	}
}
