package members_test

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

const owner = "6d6cc6ac-5e37-4a35-9b9d-b4a4a0e0d4ac"

// open returns a Group for the given servers.
func open(t *testing.T, servers []*memory.Node, s schema.Settings) *members.Group {
	var to []*redis.Options
	for _, server := range servers {
		to = append(to, &redis.Options{Addr: server.Name, Dialer: server.Connect})
	}
	return openTo(t, s, to...)
}

func openTo(t *testing.T, s schema.Settings, to ...*redis.Options) *members.Group {
	g := members.Open(to, members.Config{Timeout: time.Second, Settings: s, Logger: slog.New(slog.DiscardHandler)})
	t.Cleanup(func() { g.Close(context.Background()) })
	return g
}

// initialize calls Init and returns its errors.
func initialize(t *testing.T, g *members.Group, setup members.Setup) []error {
	return g.Init(t.Context(), setup).Errs
}

// Init lets nodes grant locks immediately only if none of them can have lost a lock that is still held.
func TestInit(t *testing.T) {
	const (
		forgets = "grants locks in 36s; cannot skip the restart wait"
		fine    = ""
	)
	settings := func(maxTTL time.Duration, nodes int) schema.Settings {
		return schema.Settings{MaxTTL: maxTTL, Nodes: nodes}
	}
	three := settings(30*time.Second, 3)
	// used makes the nodes look like a deployment that has granted locks.
	used := func(t *testing.T, s schema.Settings, servers ...*memory.Node) {
		t.Helper()
		for _, err := range initialize(t, open(t, servers, s), members.Setup{IsNew: true}) {
			if err != nil {
				t.Fatal(err)
			}
		}
		for _, server := range servers {
			server.HSet("quorumlock:fences", "1", "1")
		}
	}
	for name, c := range map[string]struct {
		prepare func(t *testing.T, servers []*memory.Node)
		s       schema.Settings
		setup   members.Setup
		want    [4]string // by server; of the last one, if the settings are for four
	}{
		"new":                       {nil, three, members.Setup{IsNew: true}, [4]string{}},
		"a name that begins with -": {nil, schema.Settings{MaxTTL: 30 * time.Second, Nodes: 3, Deployment: "-a"}, members.Setup{IsNew: true}, [4]string{}},
		"used":                      {func(t *testing.T, s []*memory.Node) { used(t, three, s[:3]...) }, three, members.Setup{IsNew: true}, [4]string{}},
		"a client has begun the wait": {func(t *testing.T, s []*memory.Node) {
			if _, err := schema.ReadInfo(t.Context(), open(t, s[:1], three).Members.Load().Nodes[0].Client(),
				three, schema.Update{Settings: true}); err != nil {
				t.Fatal(err)
			}
		}, three, members.Setup{IsNew: true}, [4]string{}},
		"one is down": {func(_ *testing.T, s []*memory.Node) { s[1].SetFault(memory.Cut) }, three, members.Setup{IsNew: true}, [4]string{fine, "refused"}},
		"one has forgotten": {func(t *testing.T, s []*memory.Node) { used(t, three, s[:3]...); s[2].Restart(true) }, three, members.Setup{IsNew: true},
			[4]string{fine, fine, forgets}},
		"one has a lock": {func(_ *testing.T, s []*memory.Node) { s[0].Set("k", owner); s[0].SetTTL("k", time.Second) }, three, members.Setup{IsNew: true},
			[4]string{forgets, forgets, forgets}},
		"one has a lock of redsync": {func(_ *testing.T, s []*memory.Node) {
			s[0].Set("k", "uNIBu/aTRfSFNOpvLBBx9Q==")
			s[0].SetTTL("k", time.Second)
		}, three,
			members.Setup{IsNew: true}, [4]string{forgets, forgets, forgets}},
		"a shorter MaxTTL": {func(t *testing.T, s []*memory.Node) { used(t, three, s[:3]...) }, settings(time.Second, 3), members.Setup{IsNew: true},
			[4]string{"set up for MaxTTL 30s, but this client has 1s", "MaxTTL", "MaxTTL"}},
		"not durable": {nil, three, members.Setup{IsNew: true, Durable: true}, [4]string{"SET appendfsync always", "appendfsync", "appendfsync"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := make([]*memory.Node, 4)
				for i := range servers {
					servers[i] = testutil.Server(t, string(rune('a'+i))+":6379")
					servers[i].Server().SetPreHook(func(p *server.Peer, cmd string, args ...string) bool {
						if cmd == "CONFIG" {
							p.WriteStrings([]string{"appendonly", "yes", "appendfsync", "everysec", "no-appendfsync-on-rewrite", "no"})
							return true
						}
						return servers[i].Answer(p, cmd, args...)
					})
				}
				if c.prepare != nil {
					c.prepare(t, servers)
				}
				nodes := open(t, servers[:c.s.Nodes], c.s)
				errs := initialize(t, nodes, c.setup)
				for i, err := range errs {
					got := ""
					if err != nil {
						got = err.Error()
					}
					if !strings.Contains(got, c.want[i]) || c.want[i] == "" && got != "" {
						t.Errorf("node %d: got %q want %q", i+1, got, c.want[i])
					}
				}
				if c.want != [4]string{} {
					return
				}
				_, all := nodes.Check(t.Context())
				for i, h := range all {
					if h.Err != nil {
						t.Errorf("node %d after Init: %v", i+1, h.Err)
					}
				}
			})
		})
	}
}

// A durable node grants locks at once after a restart, unless a client has seen it without its
// append-only file, before the restart or after it.
func TestDurable(t *testing.T) {
	off := map[string]string{"aof_enabled": "0"}
	for name, c := range map[string]struct {
		before, after map[string]string
		grants        bool
	}{
		"on":                 {grants: true},
		"off until then":     {before: off},
		"off since then":     {after: off},
		"a promoted replica": {after: map[string]string{"master_replid2": "1111"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := testutil.Server(t, "a:6379")
				n.Server().SetPreHook(func(p *server.Peer, cmd string, args ...string) bool {
					if cmd == "CONFIG" {
						p.WriteStrings([]string{"appendonly", "yes", "appendfsync", "always", "no-appendfsync-on-rewrite", "no"})
						return true
					}
					return n.Answer(p, cmd, args...)
				})
				nodes, durable := open(t, []*memory.Node{n}, single), members.Setup{IsNew: true, Durable: true}
				n.SetInfo(map[string]string{"aof_rewrite_in_progress": "1"}) // it was switched on just now
				if err := initialize(t, nodes, durable)[0]; err == nil {
					t.Error("got a durable node whose append-only file is not complete")
				}
				n.SetInfo(nil)
				if err := initialize(t, nodes, durable)[0]; err != nil {
					t.Fatal(err)
				}
				n.SetInfo(c.before)
				if err := check(t, n).Err; err != nil {
					t.Errorf("got %v before the restart", err)
				}
				n.Restart(false)
				n.SetInfo(c.after)
				if err := check(t, n).Err; (err == nil) != c.grants {
					t.Errorf("got %v after the restart, want locks: %t", err, c.grants)
				}
			})
		})
	}
}
