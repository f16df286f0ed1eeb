package redlock_test

import (
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// mayEvict is what INFO says of a cache.
var mayEvict = map[string]string{"maxmemory": "1000000", "maxmemory_policy": "volatile-lru"}

// A server that may evict grants locks. When it has evicted a key, it grants none until that lease
// is over, also to a client that has read its info just before.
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

// The error of a server that evicts all the time says so, and ends when the evictions do.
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

// R6: a restart resets the counter of evictions, and the append-only file has the eviction. So the
// durable mark must not spare a server that may evict its restart wait, and init gives it no mark.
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
