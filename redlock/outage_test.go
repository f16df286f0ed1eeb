package redlock_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// While a majority is in its restart wait, callers send nothing to the other nodes. They acquire their
// locks when the wait is over.
func TestNoRoundsWithoutAMajority(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		var answers, locks atomic.Int64
		l := nodes.Locker(redlock.Config{MaxTTL: 10 * time.Second, Logger: silent, Observer: &redlock.Observer{
			Answered: func(_ context.Context, a redlock.Answer) {
				if a.Node == 2 && a.Op == "grant" {
					answers.Add(1)
				}
			},
		}})
		mustUnlock(t, mustLock(t, l, "warm up"))
		nodes.Forget(0, 1)
		time.Sleep(2 * time.Second) // until the nodes' restart is noticed
		answers.Store(0)
		const callers = 300
		for i := range callers {
			go func() {
				if lease, err := l.Lock(t.Context(), fmt.Sprint(i)); err == nil {
					locks.Add(1)
					_ = lease.Unlock(context.Background())
				}
			}()
		}
		time.Sleep(9 * time.Second)
		if answers.Load() > callers || locks.Load() > 0 {
			t.Errorf("the last node answered %d grants, and %d calls got a lock; want at most %d and none", answers.Load(), locks.Load(), callers)
		}
		time.Sleep(5 * time.Second)
		if locks.Load() != callers {
			t.Errorf("%d of %d calls got a lock after the wait", locks.Load(), callers)
		}
	})
}

// A client that only renews leases still detects that nodes have lost their data, even if scripts
// cannot call INFO. The nodes grant locks again after a restart wait.
func TestLossOfDataWithoutInfoInScripts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		for _, n := range nodes {
			n.AllowInfo(memory.NotScripts)
		}
		l, _ := nodes.process(t, redlock.Config{MaxTTL: 10 * time.Second}, 0)
		mustLock(t, l, "held")
		time.Sleep(20 * time.Second)
		nodes[0].Restart(true)
		nodes[1].Restart(true)
		time.Sleep(20 * time.Second)
		if _, err := l.TryLock(t.Context(), "other"); err != nil {
			t.Error(err)
		}
	})
}

// Check says that locks are granted exactly when TryLock gets one.
func TestCheckAgreesWithTryLock(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		for _, c := range []struct {
			name   string
			change func()
			cfg    redlock.Config
			want   bool
		}{
			{"new nodes", func() {}, redlock.Config{}, false},
			{"marked as new", func() { nodes.Locker(redlock.Config{Logger: silent}) }, redlock.Config{}, true},
			{"a longer MaxTTL", func() {}, redlock.Config{MaxTTL: time.Minute, TTL: time.Minute}, true},
			{"a shorter MaxTTL", func() {}, redlock.Config{MaxTTL: time.Second}, false},
			{"one node without its data", func() { nodes.Forget(0) }, redlock.Config{}, true},
			{"two nodes without their data", func() { nodes.Forget(1) }, redlock.Config{}, false},
			{"their waits are over", func() { time.Sleep(37 * time.Second) }, redlock.Config{}, true},
			{"two nodes hang", func() { nodes.Hang(0, 1) }, redlock.Config{}, false},
			{"the same in mode Plain", func() {}, redlock.Config{Mode: redlock.Plain}, false},
			{"nodes without their data in mode Plain", func() { nodes.Heal(); nodes.Forget(0, 1, 2) }, redlock.Config{Mode: redlock.Plain}, true},
		} {
			c.change()
			c.cfg.Logger = silent
			clients := nodes.Clients()
			l, err := redlock.New(clients, c.cfg)
			if err != nil {
				t.Fatal(err)
			}
			health, check := l.Check(t.Context())
			_, try := l.TryLock(t.Context(), "k")
			if got := check == nil; got != c.want || got != (try == nil) || got != (health.Granting() >= health.Need) {
				t.Errorf("%s: got %v from Check and %v from TryLock, want a lock: %t", c.name, check, try, c.want)
			}
			_ = l.Close()
		}
	})
}

// A node that was replaced by an empty one grants locks again, even if only Check contacts it.
func TestCheckEndsTheWait(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		granting := func(want int) {
			t.Helper()
			if h, _ := l.Check(t.Context()); h.Granting() != want {
				t.Errorf("got %+v, want %d nodes that grant locks", h.Nodes, want)
			}
		}
		nodes.Forget(2)
		granting(2)
		time.Sleep(35 * time.Second)
		granting(2)
		time.Sleep(2 * time.Second)
		granting(3)
	})
}

// A node whose clock is far ahead of the others' grants no locks, and Check says so. The
// others grant them without delay.
func TestCheckWithNodeAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		nodes[0].SetAhead(2 * time.Minute)
		l, _ := nodes.process(t, redlock.Config{MaxTTL: 5 * time.Minute}, 0)
		began := time.Now()
		for i := range 20 {
			mustUnlock(t, mustLock(t, l, fmt.Sprint(i)))
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("20 locks took %v", took)
		}
		if health, err := l.Check(t.Context()); err != nil || health.Granting() != 2 {
			t.Errorf("got %d nodes that grant locks, and %v; want 2", health.Granting(), err)
		}
		nodes[1].SetFault(memory.Cut)
		time.Sleep(time.Second)
		_, check := l.Check(t.Context())
		if _, try := l.TryLock(t.Context(), "k"); check == nil || try == nil {
			t.Errorf("got %v from Check and %v from TryLock, want no quorum", check, try)
		}
	})
}

// A grant that a node executes after its deadline does not lock the key. The node has hung for so long
// that the client has stopped sending the release (R4).
func TestGrantAfterItsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{TTL: time.Second}, 0)
		mustUnlock(t, mustLock(t, l, "warm up"))
		nodes[0].SetFault(memory.Hung)
		mustUnlock(t, mustLock(t, l, "k"))
		time.Sleep(10 * time.Second)
		nodes[0].SetFault(memory.Healthy)
		time.Sleep(time.Millisecond)
		if nodes[0].Exists("k") {
			t.Error("the node has carried out a grant that is 10s old")
		}
	})
}

// A node whose clock is far behind can complete the majority when another node fails.
func TestNodeClockIsBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		nodes[2].SetAhead(-2 * time.Minute)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		mustUnlock(t, mustLock(t, l, "warm up"))
		nodes[1].SetFault(memory.Cut)
		if _, err := l.TryLock(t.Context(), "k"); err != nil {
			t.Error(err)
		}
	})
}

// An unreachable node receives the release as soon as it is back, for as long as it may still have the
// key (R4).
func TestReleaseUntilTheKeyExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{TTL: 10 * time.Second}, 0)
		lease := mustLock(t, l, "k")
		time.Sleep(time.Second)
		nodes[0].SetFault(memory.Cut)
		mustUnlock(t, lease)
		time.Sleep(7 * time.Second)
		nodes[0].SetFault(memory.Healthy)
		time.Sleep(time.Second)
		if nodes[0].Exists("k") {
			t.Errorf("a second after the node is back, it has the key for another %v", nodes[0].TTL("k"))
		}
	})
}
