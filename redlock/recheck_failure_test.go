package redlock_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// tooFarForARecheck is a delay at which a client checks a node with the info script.
const tooFarForARecheck = 50 * time.Millisecond

// failInfoScript lets answer reply to the info script in the node's place.
func failInfoScript(n *memory.Node, answer func(*server.Peer)) {
	script := []string{schema.InfoSource, redis.NewScript(schema.InfoSource).Hash()}
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if strings.HasPrefix(cmd, "EVAL") && slices.Contains(script, args[0]) {
			answer(c)
			return true
		}
		return n.Answer(c, cmd, args...)
	})
}

func denyPublish(c *server.Peer) {
	c.WriteError("ERR The user executing the script can't publish to the channel")
}

// onOneAndFiveNodes runs test in fake time on one new node, and then on five. Plain mode has no info script.
func onOneAndFiveNodes(t *testing.T, name string, test func(*testing.T, distantNodes)) {
	for count, size := range map[int]string{1: "1 node", 5: "5 nodes"} {
		t.Run(name+", "+size, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, startNodes(t, count)) })
		})
	}
}

// bareMajority returns the fewest nodes that can grant a lock.
func (nodes distantNodes) bareMajority() distantNodes { return nodes[:len(nodes)/2+1] }

// A vote does not count if the info script in its pipeline has returned no info (R6).
func TestVoteBehindAFailedInfoScript(t *testing.T) {
	for name, answer := range map[string]func(*server.Peer){
		"denied":    denyPublish,
		"busy":      func(c *server.Peer) { c.WriteError("BUSY Redis is busy running a script") },
		"malformed": func(c *server.Peer) { c.WriteLen(0) },
	} {
		onOneAndFiveNodes(t, name, func(t *testing.T, nodes distantNodes) {
			holder, _ := nodes.process(t, redlock.Config{}, 0)
			rival, _ := nodes.process(t, redlock.Config{}, tooFarForARecheck)
			mustUnlock(t, mustLock(t, rival, "connect"))
			time.Sleep(2 * time.Second)
			mustLock(t, holder, "k")
			synctest.Wait() // Lock returns after a majority, and a later grant would undo the eviction.

			for _, n := range nodes.bareMajority() {
				failInfoScript(n, answer)
				n.Evict("k")
			}

			if _, err := rival.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
				t.Errorf("got %v, want ErrNoQuorum", err)
			}
		})
	}
}

// A holder keeps its lease while the script fails, and locking resumes when it works again.
func TestLeaseSurvivesAFailedInfoScript(t *testing.T) {
	for _, policy := range []string{"noeviction", "volatile-lru"} { // The second makes votes need confirmation.
		onOneAndFiveNodes(t, policy, func(t *testing.T, nodes distantNodes) {
			for _, n := range nodes {
				n.SetInfo(map[string]string{"maxmemory": "1000000000", "maxmemory_policy": policy})
			}
			l, _ := nodes.process(t, redlock.Config{}, tooFarForARecheck)
			lease := mustLock(t, l, "k")

			for _, n := range nodes.bareMajority() {
				failInfoScript(n, denyPublish)
			}
			time.Sleep(2 * time.Second) // Let the info grow old.

			if _, err := l.TryLock(t.Context(), "other"); !errors.Is(err, redlock.ErrNoQuorum) {
				t.Errorf("got %v, want ErrNoQuorum", err)
			}
			time.Sleep(time.Minute)
			mustUnlock(t, lease)

			for _, n := range nodes {
				n.Server().SetPreHook(n.Answer)
			}
			_, err := l.TryLock(t.Context(), "k")
			testutil.Must(t, err)
		})
	}
}

// A failing info script does not cost a holder on a slow link its lease (R9).
func TestSlowLeaseSurvivesAFailedInfoScript(t *testing.T) {
	for _, trip := range []time.Duration{time.Second, 1600 * time.Millisecond} {
		onOneAndFiveNodes(t, fmt.Sprint(trip), func(t *testing.T, nodes distantNodes) {
			l, links := nodes.process(t, redlock.Config{Logger: silent}, tooFarForARecheck)
			leases := holdEvenly(t, l, 10)
			time.Sleep(3 * time.Second)
			for _, link := range links {
				link.Slow(trip/2, 0)
			}
			time.Sleep(20 * time.Second)
			if countLost(leases) > 0 {
				t.Fatal("lost before the script failed")
			}

			for _, n := range nodes.bareMajority() {
				failInfoScript(n, denyPublish)
			}
			time.Sleep(30 * time.Second)
			if lost := countLost(leases); lost > 0 {
				t.Errorf("%d of 10 leases were lost", lost)
			}
		})
	}
}

// A grant behind a failed info script does not count, even if a later script is missing (R6).
func TestVoteBetweenAFailedInfoScriptAndNOSCRIPT(t *testing.T) {
	onOneAndFiveNodes(t, "denied", func(t *testing.T, nodes distantNodes) {
		holder, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		rival, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, tooFarForARecheck)
		own := mustLock(t, rival, "own")
		kept := mustLock(t, rival, "kept")
		testutil.Must(t, kept.Extend(t.Context())) // From now on, renewals use EVALSHA.
		time.Sleep(1200 * time.Millisecond)
		first := mustLock(t, holder, "k")
		synctest.Wait()

		for _, n := range nodes.bareMajority() {
			failInfoScriptAndMissRenewal(n)
			n.Evict("k")
		}

		// The renewal and the grant queue behind the release, and so share a batch.
		go own.Unlock(t.Context())
		time.Sleep(time.Millisecond)
		go kept.Extend(t.Context())
		if _, err := rival.TryLock(t.Context(), "k"); err == nil && first.Err() == nil {
			t.Error("the key has two holders")
		}
	})
}

// NOSCRIPT may mean that the server has restarted behind a proxy. If the check that follows fails, later
// grants cannot rely on the old info, however recent it is (R6).
func TestVoteAfterNOSCRIPTAndAFailedInfoScript(t *testing.T) {
	onOneAndFiveNodes(t, "denied", func(t *testing.T, nodes distantNodes) {
		holder, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		rival, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, tooFarForARecheck)
		kept := mustLock(t, rival, "kept")
		mustLock(t, holder, "k")
		time.Sleep(1200 * time.Millisecond)
		testutil.Must(t, kept.Extend(t.Context())) // This refreshes the info.
		synctest.Wait()

		for _, n := range nodes.bareMajority() {
			failInfoScriptAndMissRenewal(n)
			n.Evict("k")
		}
		testutil.Must(t, kept.Extend(t.Context()))

		if _, err := rival.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
			t.Errorf("got %v, want ErrNoQuorum", err)
		}
	})
}

// A grant that is sent early does not count if the info script ahead of it fails (R6).
func TestEarlyVoteAfterNOSCRIPTAndAFailedInfoScript(t *testing.T) {
	onOneAndFiveNodes(t, "denied", func(t *testing.T, nodes distantNodes) {
		holder, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		rival, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 20*time.Millisecond)
		kept := mustLock(t, rival, "kept")
		first := mustLock(t, holder, "k")
		time.Sleep(1200 * time.Millisecond)
		testutil.Must(t, kept.Extend(t.Context())) // This refreshes the info.
		synctest.Wait()

		for _, n := range nodes.bareMajority() {
			failInfoScriptAndMissRenewal(n)
			n.Evict("k")
		}
		testutil.Must(t, kept.Extend(t.Context()))
		_, _ = rival.TryLock(t.Context(), "other") // Only a script that is loaded goes early.
		time.Sleep(150 * time.Millisecond)

		// The grant leaves while the renewal and its info script are in flight.
		go kept.Extend(t.Context())
		time.Sleep(5 * time.Millisecond)
		if _, err := rival.TryLock(t.Context(), "k"); err == nil && first.Err() == nil {
			t.Error("the key has two holders")
		}
	})
}

// The check also stays due on a node whose info is read in a separate round trip (R6).
func TestVoteAfterNOSCRIPTAndAFailedSeparateRead(t *testing.T) {
	onOneAndFiveNodes(t, "denied", func(t *testing.T, nodes distantNodes) {
		for _, n := range nodes {
			n.AllowInfo(memory.NotScripts)
		}
		holder, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		rival, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 5*time.Millisecond)
		kept := mustLock(t, rival, "kept")
		first := mustLock(t, holder, "k")
		time.Sleep(1200 * time.Millisecond)
		testutil.Must(t, kept.Extend(t.Context())) // This refreshes the info.
		time.Sleep(50 * time.Millisecond)

		for _, n := range nodes.bareMajority() {
			failInfoScriptAndMissRenewal(n)
			n.Evict("k")
		}
		testutil.Must(t, kept.Extend(t.Context()))
		time.Sleep(50 * time.Millisecond)

		if _, err := rival.TryLock(t.Context(), "k"); err == nil && first.Err() == nil {
			t.Error("the key has two holders")
		}
	})
}

// failInfoScriptAndMissRenewal denies the info script, and answers the next renewal with NOSCRIPT.
func failInfoScriptAndMissRenewal(n *memory.Node) {
	info := []string{schema.InfoSource, redis.NewScript(schema.InfoSource).Hash()}
	missing := redis.NewScript(schema.HeldSource).Hash()
	var wasMissed atomic.Bool

	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		switch {
		case strings.HasPrefix(cmd, "EVAL") && slices.Contains(info, args[0]):
			denyPublish(c)
		case cmd == "EVALSHA" && args[0] == missing && !wasMissed.Swap(true):
			c.WriteError("NOSCRIPT No matching script. Please use EVAL.")
		default:
			return n.Answer(c, cmd, args...)
		}
		return true
	})
}

// A grant that has failed with the script does not add a round trip to every later renewal (R9).
func TestSlowLeaseSurvivesAGrantBehindAFailedInfoScript(t *testing.T) {
	onOneAndFiveNodes(t, "denied", func(t *testing.T, nodes distantNodes) {
		l, links := nodes.process(t, redlock.Config{}, tooFarForARecheck)
		leases := holdEvenly(t, l, 10)
		for _, n := range nodes {
			failInfoScript(n, denyPublish)
		}
		time.Sleep(2 * time.Second) // Let the info grow old.
		_, _ = l.TryLock(t.Context(), "other")

		for _, link := range links {
			link.Slow(800*time.Millisecond, 0)
		}
		time.Sleep(time.Minute)
		if lost := countLost(leases); lost > 0 {
			t.Errorf("%d of 10 leases were lost", lost)
		}
	})
}

// A renewal can reconnect while the info script fails.
func TestLeaseSurvivesAReconnectWithAFailedInfoScript(t *testing.T) {
	onOneAndFiveNodes(t, "denied", func(t *testing.T, nodes distantNodes) {
		l, links := nodes.process(t, redlock.Config{}, tooFarForARecheck)
		lease := mustLock(t, l, "k")
		for _, n := range nodes.bareMajority() {
			failInfoScript(n, denyPublish)
		}
		time.Sleep(5 * time.Second)

		for _, link := range links {
			link.Reset()
		}
		time.Sleep(30 * time.Second)
		testutil.Must(t, lease.Err())
	})
}
