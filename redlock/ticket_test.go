package redlock_test

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// A holder that has handed off its lease within the process cannot take it back from the next holder.
func TestDetachAfterHandoff(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		a, b := nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{})
		first := mustLock(t, a, "k")
		got := make(chan *redlock.Lease)
		go func() { got <- mustLock(t, a, "k") }()
		time.Sleep(10 * time.Millisecond)
		mustUnlock(t, first)
		second := <-got
		if _, err := first.Detach(t.Context()); !errors.Is(err, redlock.ErrUnlocked) {
			t.Errorf("got %v want ErrUnlocked", err)
		}
		time.Sleep(time.Second)
		if _, err := b.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrHeld) || second.Err() != nil {
			t.Errorf("got %v want ErrHeld, and the second holder's lease has %v", err, second.Err())
		}
	})
}

// A ticket leaves nothing behind on nodes that are slow or down while it is transferred.
func TestTicketLeavesNothing(t *testing.T) {
	for _, away := range []time.Duration{0, time.Second / 2, 5 * time.Second} {
		t.Run(fmt.Sprint(away), func(t *testing.T) {
			inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
				a, b := nodes.Locker(redlock.Config{Logger: silent}), nodes.Locker(redlock.Config{TTL: time.Second, Logger: silent})
				mustUnlock(t, mustLock(t, b, "warm up"))
				lease := mustLock(t, a, "k")
				if nodes.Slow(5*time.Millisecond, 2); away > 0 {
					nodes.Disconnect(2)
					time.AfterFunc(away, func() { nodes.Heal(2) })
				}
				ticket := must(lease.Detach(t.Context()))
				time.Sleep(time.Second)
				mustUnlock(t, must(b.Resume(t.Context(), ticket)))
				time.Sleep(6 * time.Second) // the keys would last three more seconds
				if got := left(nodes, "k"); got != 0 {
					t.Errorf("the key is left on %d nodes", got)
				}
			})
		})
	}
}

// A Detach that reaches a node only after the resumed lease was unlocked leaves nothing there.
func TestLateDetachLeavesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		a, links := nodes.process(t, redlock.Config{}, 0)
		b, _ := nodes.process(t, redlock.Config{}, 0)
		mustUnlock(t, mustLock(t, b, "warm up"))
		lease := mustLock(t, a, "k")
		time.Sleep(time.Second)
		links[2].Slow(20*time.Millisecond, 0)
		ticket := must(lease.Detach(t.Context()))
		resumed := must(b.Resume(t.Context(), ticket))
		mustUnlock(t, resumed)
		time.Sleep(time.Second)
		for i, n := range nodes {
			if owner, err := n.Get("k"); err == nil {
				t.Errorf("node %d still has the key, of %q", i+1, owner)
			}
		}
	})
}

// A ticket lets one process continue another's lease. It works once, and only if no other client has
// held the lock in between.
func TestDetachAndResume(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		a, b := nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{})
		detach := func(key string) (*redlock.Lease, string) {
			lease := mustLock(t, a, key)
			ticket, err := lease.Detach(t.Context())
			if err != nil || !errors.Is(lease.Err(), redlock.ErrUnlocked) {
				t.Fatalf("Detach: got %v, and the lease's Err %v", err, lease.Err())
			}
			return lease, ticket
		}
		lease, ticket := detach("k")
		if _, err := b.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrHeld) {
			t.Errorf("a detached key: got %v want ErrHeld", err)
		} else if !strings.Contains(err.Error(), "held by a ticket, expires in") {
			t.Errorf("a detached key: got %v, want no owner, which is the secret of the ticket", err)
		}
		if owner, err := b.Leader(t.Context(), "k"); err != nil || owner != "" {
			t.Errorf("Leader shows the secret of a ticket: %q, %v", owner, err)
		}
		time.Sleep(5 * time.Second)
		resumed, err := b.Resume(t.Context(), ticket)
		if err != nil || resumed.Fence() <= lease.Fence() {
			t.Fatalf("Resume: got %v and fence %d after %d", err, resumed.Fence(), lease.Fence())
		}
		if _, err := a.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("a second Resume: got %v want ErrLost", err)
		}
		mustUnlock(t, resumed)
		if _, err := a.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("after Unlock: got %v want ErrLost, because another client may have held the key", err)
		}

		_, binary := detach("user/\xff\x01")
		if resumed, err := b.Resume(t.Context(), binary); err != nil || resumed.Key() != "user/\xff\x01" {
			t.Errorf("a key that is not UTF-8: got %v for %q", err, resumed.Key())
		}

		_, late := detach("late")
		time.Sleep(13 * time.Second)
		if _, err := b.Resume(t.Context(), late); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("after the TTL: got %v want ErrLost", err)
		}

		for try := range 20 { // at most one of two concurrent calls succeeds
			_, ticket := detach(fmt.Sprint("two/", try))
			var got atomic.Int32
			var both sync.WaitGroup
			for _, l := range []*redlock.Locker{a, b} {
				both.Go(func() {
					if _, err := l.Resume(t.Context(), ticket); err == nil {
						got.Add(1)
					}
				})
			}
			both.Wait()
			if got.Load() > 1 {
				t.Errorf("both have it")
			}
		}
		_, nonsense := a.Resume(t.Context(), "nonsense")
		_, negative := mustLock(t, a, "k").DetachFor(t.Context(), -1)
		if nonsense == nil || negative == nil || left(nodes, "k") != 0 {
			t.Errorf("got %v for nonsense, and %v for a negative time; want errors, and the key released", nonsense, negative)
		}
	})
}

// Resume accepts only tickets that Detach could have created. Others could make the nodes scan keys
// endlessly, or lock keys that no caller can lock.
func TestTicketsAreChecked(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		slot, errSlot := l.Semaphore("s", 2).TryAcquire(t.Context())
		set, errSet := l.TryLockAll(t.Context(), "a", "b")
		if errSlot != nil || errSet != nil {
			t.Fatal(errSlot, errSet)
		}
		many := make([][]byte, 65)
		for i := range many {
			many[i] = fmt.Appendf(nil, "%02d", i)
		}
		for _, c := range []struct {
			lease **redlock.Lease
			field string
			wrong []any
		}{
			{&slot, "s", []any{0, -1, 1001, 4_000_000, 1e300, "2"}},
			{&slot, "i", []any{-1, 2, 1 - slot.Slot()}},
			{&slot, "n", []any{[]byte("other"), []byte(""), nil}},
			{&slot, "k", []any{[][]byte{}, [][]byte{[]byte("a")}, [][]byte{[]byte("quorumlock:slot:{s}/7")}}},
			{&set, "k", []any{nil, [][]byte{}, many, [][]byte{[]byte("b"), []byte("a")}, [][]byte{[]byte("a"), []byte("a")},
				[][]byte{[]byte("")}, [][]byte{[]byte("quorumlock:meta")}, [][]byte{make([]byte, 1025)}}},
			{&set, "s", []any{1}},
			{&set, "i", []any{1}},
			{&set, "o", []any{"", "x", nil}},
			{&set, "l", []any{"", "x", nil}},
		} {
			ticket := must((*c.lease).Detach(t.Context()))
			text, _ := base64.RawURLEncoding.DecodeString(ticket)
			for _, wrong := range c.wrong {
				fields := make(map[string]any)
				if err := json.Unmarshal(text, &fields); err != nil {
					t.Fatal(err)
				}
				fields[c.field] = wrong
				changed, _ := json.Marshal(fields)
				if _, err := l.Resume(t.Context(), base64.RawURLEncoding.EncodeToString(changed)); err == nil || err.Error() != "redlock: invalid ticket: expected a value returned by Lease.Detach or printed by redlock lock" {
					t.Errorf("%.200s: got %v", changed, err)
				}
			}
			*c.lease = must(l.Resume(t.Context(), ticket)) // it is still valid
		}
	})
}

// A Detach that the nodes execute after its deadline leaves no ticket, since nobody would know about
// it.
func TestDetachAfterItsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		lease := mustLock(t, l, "k")
		for _, n := range nodes {
			n.SetFault(memory.Hung)
		}
		if _, err := lease.DetachFor(t.Context(), time.Hour); err == nil {
			t.Error("got a ticket from nodes that hang")
		}
		_ = l.Close()
		time.Sleep(5 * time.Second)
		nodes[0].SetFault(memory.Healthy)
		time.Sleep(time.Millisecond)
		if owner, _ := nodes[0].Get("k"); strings.HasPrefix(owner, "ticket ") {
			t.Error("the node has carried out a Detach that is 5s old")
		}
	})
}

// Detach still works after the machine is paused, when the nodes' clocks appear to be ahead.
func TestDetachAfterPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		for _, n := range nodes {
			n.SetAhead(2 * time.Second)
		}
		if _, err := lease.Detach(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
