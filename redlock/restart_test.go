package redlock_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// A node that votes for b, loses its data, and then regrants the key to its holder a does not count for
// both. b's round is still open when a's key expires on a node that a cannot reach.
func TestVoteOfALostNode(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		a, b    time.Duration // their TTLs
		timeout time.Duration // b's timeout
		asks    time.Duration // when b tries, after a has locked
	}{
		{a: 700 * ms, b: 700 * ms, timeout: 500 * ms, asks: 291 * ms},
		{a: 700 * ms, b: 10 * time.Second, timeout: 500 * ms, asks: 310 * ms},
		{a: 10 * time.Second, b: 30 * time.Second, timeout: 10 * time.Second, asks: time.Second},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 5)
				a, fromA := nodes.process(t, redlock.Config{TTL: c.a}, 0)
				b, fromB := nodes.process(t, redlock.Config{TTL: c.b, NodeTimeout: c.timeout}, 0)
				mustUnlock(t, mustLock(t, a, "warm up"))
				mustUnlock(t, mustLock(t, b, "warm up"))
				time.Sleep(5 * time.Second)
				began := time.Now()
				at := func(d time.Duration) { time.Sleep(time.Until(began.Add(d))) }
				for _, n := range nodes[3:] { // another owner briefly holds a minority
					_ = n.Set("k", "6d6cc6ac-5e37-4000-8000-00006a000000")
					n.SetTTL("k", c.asks-ms)
				}
				first := mustLock(t, a, "k") // on nodes 0, 1 and 2
				at(ms)
				fromA[2].SetFault(memory.Cut)
				at(c.asks)
				fromB[2].SetFault(memory.Hung)
				second := make(chan *redlock.Lease)
				go func() {
					lease, _ := b.TryLock(t.Context(), "k") // nodes 3 and 4 grant at once
					second <- lease
				}()
				at(c.asks + 4*ms)
				nodes[4].Restart(true) // a requests the key there, which would give it nodes 0, 1 and 4
				at(c.a + 3*ms)         // on node 2, a's key has expired
				fromB[2].SetFault(memory.Healthy)
				if lease := <-second; lease.Err() == nil && first.Err() == nil {
					t.Errorf("two holders: a for another %v, b for %v", first.Left(), lease.Left())
				}
				fromA[2].SetFault(memory.Healthy)
			})
		})
	}
}

// A slow round still yields a lease if the nodes confirm their votes.
func TestSlowRoundIsConfirmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _ := startNodes(t, 3).process(t, redlock.Config{NodeTimeout: 3 * time.Second}, 300*time.Millisecond)
		mustUnlock(t, mustLock(t, l, "warm up"))
		began := time.Now()
		lease, err := l.TryLock(t.Context(), "k")
		if took := time.Since(began); err != nil || took != 1200*time.Millisecond {
			t.Errorf("got %v after %v, want a lease after two round trips", err, took)
		}
		mustUnlock(t, lease)
	})
}

// A node that lacks the key regrants it to its holder, even if the key is reserved for a waiting
// process.
func TestHolderBeforeReservation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		synctest.Wait()
		_ = nodes[2].Set("k", "reserved for 6d6cc6ac-5e37")
		nodes[2].SetTTL("k", time.Second)
		_ = lease.Extend(t.Context())
		synctest.Wait()
		if got, _ := nodes[2].Get("k"); got != lease.Owner() {
			t.Errorf("got %q", got)
		}
	})
}
