package redlock_test

import (
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// mayEvict holds the INFO fields of a server that is configured as a cache.
var mayEvict = map[string]string{"maxmemory": "1000000", "maxmemory_policy": "volatile-lru"}

// A server with an eviction policy grants locks. After it evicts a key, it grants none until that lease
// is over, even to a client that has just read its info.
func TestEviction(t *testing.T) {
	testutil.Layout{}.RunWithAnyInfo(t, func(g *testutil.Groups) {
		g.Servers[0].SetInfo(mayEvict)
		rival := g.Follower()
		lease := g.Lock(g.Locker(redlock.Config{NoRenew: true}), "k")
		g.Lock(rival, "reads the info")
		g.Servers[0].Evict("k")
		g.WantRefusal(rival, "has evicted keys")
		if g.Contend(rival, lease) == nil {
			g.Error("the server grants no lock after its restart wait")
		}
	})
}

// The error for a server that evicts constantly says so, and clears when the evictions stop.
func TestEvictionAllTheTime(t *testing.T) {
	testutil.Layout{}.RunWithAnyInfo(t, func(g *testutil.Groups) {
		g.Servers[0].SetInfo(mayEvict)
		l := g.Follower()
		for range 2 * testutil.GroupWait / time.Second {
			g.Servers[0].Evict("cached")
			g.WantRefusal(l, "evict")
			time.Sleep(time.Second)
		}
		g.WantRefusal(l, "is evicting keys continuously")
		g.AwaitGrants(l)
	})
}

// R6: a restart resets the eviction counter, while the append-only file preserves the eviction. The
// durable mark therefore must not exempt a server with an eviction policy from its restart wait, and
// init does not mark it.
func TestDurableServerEvictsAndRestarts(t *testing.T) {
	testutil.Layout{}.Run(t, func(g *testutil.Groups) {
		n := g.Servers[0]
		markDurable := func() string {
			return operatorOf(g).Init(g.Context(), members.Setup{Durable: true}).Nodes[0].Error
		}
		if why := markDurable(); why != "" {
			g.Fatal(why)
		}
		n.SetInfo(mayEvict)
		lease := g.Lock(g.Locker(redlock.Config{}), "k")
		n.Evict("k")
		n.Restart(false)
		if g.Contend(g.Follower(), lease); !strings.Contains(markDurable(), "may evict keys") {
			g.Errorf("init --durable: got %q", markDurable())
		}
	})
}
