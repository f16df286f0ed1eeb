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

// A vote does not count if the info script in its pipeline has returned no info (R6).
func TestVoteBehindAFailedInfoScript(t *testing.T) {
	for name, answer := range map[string]func(*server.Peer){
		"denied":    denyPublish,
		"busy":      func(c *server.Peer) { c.WriteError("BUSY Redis is busy running a script") },
		"malformed": func(c *server.Peer) { c.WriteLen(0) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 1)
				holder, _ := nodes.process(t, redlock.Config{}, 0)
				rival, _ := nodes.process(t, redlock.Config{}, tooFarForARecheck)
				mustUnlock(t, mustLock(t, rival, "connect"))
				time.Sleep(2 * time.Second)
				mustLock(t, holder, "k")

				failInfoScript(nodes[0], answer)
				nodes[0].Evict("k")

				if _, err := rival.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
					t.Errorf("got %v, want ErrNoQuorum", err)
				}
			})
		})
	}
}

// A holder keeps its lease while the script fails, and locking resumes when it works again.
func TestLeaseSurvivesAFailedInfoScript(t *testing.T) {
	for _, policy := range []string{"noeviction", "volatile-lru"} { // The second makes votes need confirmation.
		subtestInFakeTime(t, func(t *testing.T) {
			nodes := startNodes(t, 1)
			nodes[0].SetInfo(map[string]string{"maxmemory": "1000000000", "maxmemory_policy": policy})
			l, _ := nodes.process(t, redlock.Config{}, tooFarForARecheck)
			lease := mustLock(t, l, "k")

			failInfoScript(nodes[0], denyPublish)
			time.Sleep(time.Minute)
			mustUnlock(t, lease)

			nodes[0].Server().SetPreHook(nodes[0].Answer)
			_, err := l.TryLock(t.Context(), "k")
			testutil.Must(t, err)
		})
	}
}

// A failing info script does not cost a holder on a slow link its lease (R9).
func TestSlowLeaseSurvivesAFailedInfoScript(t *testing.T) {
	for _, trip := range []time.Duration{time.Second, 1600 * time.Millisecond} {
		t.Run(fmt.Sprint(trip), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 1)
				l, links := nodes.process(t, redlock.Config{Logger: silent}, tooFarForARecheck)
				leases := holdEvenly(t, l, 10)
				time.Sleep(3 * time.Second)
				links[0].Slow(trip/2, 0)
				time.Sleep(20 * time.Second)
				if countLost(leases) > 0 {
					t.Fatal("lost before the script failed")
				}

				failInfoScript(nodes[0], denyPublish)
				time.Sleep(30 * time.Second)
				if lost := countLost(leases); lost > 0 {
					t.Errorf("%d of 10 leases were lost", lost)
				}
			})
		})
	}
}

// A grant behind a failed info script does not count, even if a later script is missing (R6).
func TestVoteBetweenAFailedInfoScriptAndNOSCRIPT(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		n := nodes[0]
		holder, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		rival, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second}, tooFarForARecheck)
		own := mustLock(t, rival, "own")
		kept := mustLock(t, rival, "kept")
		testutil.Must(t, kept.Extend(t.Context())) // From now on, renewals use EVALSHA.
		time.Sleep(1200 * time.Millisecond)
		first := mustLock(t, holder, "k")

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
		n.Evict("k")

		// The renewal and the grant queue behind the release, and so share a batch.
		go own.Unlock(t.Context())
		time.Sleep(time.Millisecond)
		go kept.Extend(t.Context())
		if _, err := rival.TryLock(t.Context(), "k"); err == nil && first.Err() == nil {
			t.Error("the key has two holders")
		}
	})
}
