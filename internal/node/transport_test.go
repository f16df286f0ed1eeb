package node_test

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node"
)

// A grant that is resent after NOSCRIPT must not end up behind its own release (R4).
func TestResentGrantStaysAheadOfItsRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		redis := usedServer(t)
		redis.Slow(20*time.Millisecond, 0)
		n := patientNode(t, redis)
		for _, id := range []string{"load the scripts", "call them by hash"} {
			owner := node.NewOwner(id, "other")
			ask(t, n, owner.Grant(10*time.Second, 1, node.GrantOptions{}))
			ask(t, n, owner.Release(10*time.Second, node.ReleaseOptions{}))
		}
		var refused atomic.Bool
		redis.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			if cmd == "EVALSHA" && !refused.Swap(true) {
				c.WriteError("NOSCRIPT No matching script")
				return true
			}
			return redis.Answer(c, cmd, args...)
		})
		owner := node.NewOwner("owner", "key")
		grant := owner.Grant(10*time.Second, 1, node.GrantOptions{})
		grant.ConfNumber, grant.Sent = 1, clock.Now()
		n.Send(grant)
		time.Sleep(10 * time.Millisecond)
		ask(t, n, owner.Release(10*time.Second, node.ReleaseOptions{}))
		time.Sleep(time.Second)
		if !refused.Load() || redis.Exists("key") {
			t.Errorf("the grant was resent: %t; the key is left: %t", refused.Load(), redis.Exists("key"))
		}
	})
}

// A grant that is resent must not put its process back into a queue that it has left.
func TestLeaveStaysBehindAResentGrant(t *testing.T) {
	refuseOnce := func(why string) func(*memory.Node) {
		return func(redis *memory.Node) {
			var refused atomic.Bool
			redis.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				if cmd != "EVALSHA" || !slices.Contains(args, "waiter") || refused.Swap(true) {
					return redis.Answer(c, cmd, args...)
				}
				c.WriteRaw(fmt.Sprintf("*2\r\n:%d\r\n+%s\r\n", redis.Now().UnixMicro(), why))
				return true
			})
		}
	}
	for name, cause := range map[string]func(*memory.Node){
		"failed recheck": func(redis *memory.Node) { redis.SetInfo(map[string]string{"sync_full": "1"}) },
		"meta":           refuseOnce("meta"),
		"late":           refuseOnce("late"),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				redis := usedServer(t)
				n := patientNode(t, redis)
				holder, other := node.NewOwner(owner, "k"), node.NewOwner("other", "other")
				ask(t, n, holder.Grant(20*time.Second, 1, node.GrantOptions{}))
				ask(t, n, other.Grant(20*time.Second, 1, node.GrantOptions{}))
				ask(t, n, other.Release(20*time.Second, node.ReleaseOptions{}))
				time.Sleep(2 * time.Second)
				cause(redis)
				redis.Slow(100*time.Microsecond, 0)
				n.Send(node.Leave("other", "", time.Minute)) // The next two wait for one batch.
				synctest.Wait()
				grant := node.NewOwner("waiter", "k").Grant(time.Second, 1, node.GrantOptions{Place: &node.Place{Since: 1}})
				grant.ConfNumber, grant.Sent = 1, clock.Now()
				n.Send(grant)
				ask(t, n, node.Leave("k", "", time.Minute))
				if redis.Exists("quorumlock:queue:k") {
					t.Error("the process is still in the queue")
				}
			})
		})
	}
}
