package redlock_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests that two shortcuts of an occasional lock cost no availability: rechecking a node's
// info instead of reading it, and calling scripts by hash without uploading them.

// A clock that is set back to before the end of the last restart wait delays locks by one restart wait,
// however large the step. Only the info script shortens the wait.
func TestClockThatIsSetBackCostsOneRestartWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		nodes[0].SetAhead(5 * time.Minute)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		mustUnlock(t, mustLock(t, l, "k"))
		nodes[0].SetAhead(0)
		began := time.Now()
		mustUnlock(t, mustLock(t, l, "k"))
		if took := time.Since(began); took > 45*time.Second {
			t.Errorf("Lock took %v, and a restart wait takes 36s", took)
		}
	})
}

// A backup changes INFO, but must not cost a holder on a slow link further round trips.
func TestBackupsCostNoLeaseOnASlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		l, links := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		links[0].Slow(800*time.Millisecond, 0)
		for i := range 20 {
			time.Sleep(7 * time.Second)
			nodes[0].SetInfo(map[string]string{"sync_full": fmt.Sprint(i + 1)})
		}
		links[0].Slow(0, 0)
		mustUnlock(t, lease)
	})
}

// Nor must it make the next TryLock on a distant node time out.
func TestBackupsFailNoLockOnADistantNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		l, _ := nodes.process(t, redlock.Config{}, 150*time.Millisecond)
		for i := range 5 {
			time.Sleep(2 * time.Second)
			nodes[0].SetInfo(map[string]string{"sync_full": fmt.Sprint(i + 1)})
			lease, err := l.TryLock(t.Context(), "k")
			if err != nil {
				t.Fatal(err)
			}
			mustUnlock(t, lease)
		}
	})
}

// A server that refuses the recheck must not cost every occasional lock three round trips.
func TestServerThatRefusesTheRecheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		nodes[0].Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			if cmd == "INFO" && len(args) > 1 {
				c.WriteError("ERR syntax error")
				return true
			}
			return nodes[0].Answer(c, cmd, args...)
		})
		const roundTrip = 50 * time.Millisecond
		l, _ := nodes.process(t, redlock.Config{}, roundTrip/2)
		var took time.Duration
		for range 4 {
			time.Sleep(2 * time.Second)
			began := time.Now()
			lease := mustLock(t, l, "k")
			took = time.Since(began)
			mustUnlock(t, lease)
		}
		if took >= 2*roundTrip {
			t.Errorf("the fourth lock took %v, want one round trip of %v", took, roundTrip)
		}
	})
}

// On a distant node, NodeTimeout leaves no time to find out that a script is missing.
func TestFirstLockOnADistantNodeThatLacksTheScripts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		nodes.process(t, redlock.Config{}, 0) // It only initializes the node.
		l, _ := nodes.process(t, redlock.Config{}, 150*time.Millisecond)
		lease, err := l.TryLock(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		mustUnlock(t, lease)
	})
}
