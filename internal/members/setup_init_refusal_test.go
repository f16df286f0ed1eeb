package members_test

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// storedOn returns the settings, restart waits and configurations of the servers.
func storedOn(servers ...*memory.Node) (values []string) {
	for _, n := range servers {
		for _, key := range []string{schema.MetaKey, "quorumlock:nodes"} {
			value, _ := n.Get(key) // A missing key counts as an empty value.
			values = append(values, value)
		}
	}
	return values
}

// startFirstWait makes a client with the settings s start the first restart wait on new servers.
func startFirstWait(t *testing.T, s schema.Settings, servers ...*memory.Node) {
	g := open(t, servers, s)
	g.Check(t.Context())
	g.Check(t.Context())
	g.Close(t.Context())
}

// onConfig makes n report durable settings, and calls do whenever a client asks for them.
func onConfig(n *memory.Node, do func()) {
	n.Server().SetPreHook(func(p *server.Peer, cmd string, args ...string) bool {
		if cmd != "CONFIG" {
			return n.Answer(p, cmd, args...)
		}
		do()
		p.WriteStrings([]string{"appendonly", "yes", "appendfsync", "always", "no-appendfsync-on-rewrite", "no"})
		return true
	})
}

// A restart wait does not hide from Init that the nodes refuse its settings.
func TestInitRefusesOtherSettingsDuringWait(t *testing.T) {
	stored := schema.Settings{MaxTTL: 30 * time.Second, Nodes: 3}
	for state, prepare := range map[string]func(*testing.T, []*memory.Node){
		"first wait": func(t *testing.T, s []*memory.Node) { startFirstWait(t, stored, s...) },
		"after a restart": func(t *testing.T, s []*memory.Node) {
			initialize(t, open(t, s, stored), members.Setup{IsNew: true})
			for _, n := range s {
				n.Restart(false)
			}
			open(t, s, stored).Check(t.Context())
		},
	} {
		for name, own := range map[string]schema.Settings{
			"MaxTTL":     {MaxTTL: 10 * time.Second, Nodes: 3},
			"Deployment": {MaxTTL: 30 * time.Second, Nodes: 3, Deployment: "shop"},
			"Replicas":   {MaxTTL: 30 * time.Second, Nodes: 3, Replicas: 1},
		} {
			t.Run(state+"/"+name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					all := testutil.Start(t, "abc")
					servers := []*memory.Node{all['a'], all['b'], all['c']}
					prepare(t, servers)
					before := storedOn(servers...)
					for i, err := range initialize(t, open(t, servers, own), members.Setup{IsNew: true}) {
						if nodeerr.CodeOf(err) != nodeerr.OtherSettings {
							t.Errorf("node %d: got %v, want a refusal of the settings", i+1, err)
						}
					}
					if after := storedOn(servers...); !slices.Equal(after, before) {
						t.Errorf("Init changed the nodes from %q to %q", before, after)
					}
				})
			})
		}
	}
}

// Init does not overwrite the settings that a client stores after Init has found the node empty.
func TestInitLosesRaceWithClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, other := testutil.Server(t, "a:6379"), testutil.Server(t, "b:6379")
		startFirstWait(t, schema.Settings{MaxTTL: 30 * time.Second, Nodes: 1}, other)
		want := storedOn(other)
		onConfig(n, sync.OnceFunc(func() {
			_ = n.Set(schema.MetaKey, want[0])
			_ = n.Set("quorumlock:nodes", want[1])
		}))
		g := open(t, []*memory.Node{n}, schema.Settings{MaxTTL: 10 * time.Second, Nodes: 1})
		if err := initialize(t, g, members.Setup{IsNew: true, Durable: true})[0]; nodeerr.CodeOf(err) != nodeerr.OtherSettings {
			t.Errorf("got %v, want a refusal of the settings", err)
		}
	})
}

// Repeating a refused Init does not set up new nodes.
func TestRefusedInitLeavesNodesEmpty(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := testutil.Server(t, "a:6379")
		g := open(t, []*memory.Node{n}, schema.Settings{MaxTTL: 30 * time.Second, Nodes: 1, Replicas: 1})
		for range 2 {
			if err := initialize(t, g, members.Setup{IsNew: true})[0]; nodeerr.CodeOf(err) != nodeerr.Unconfirmed {
				t.Errorf("got %v, want an error about the missing replica", err)
			}
		}
		if stored := storedOn(n); slices.Max(stored) != "" {
			t.Errorf("Init stored %q", stored)
		}
	})
}

// A client with a longer MaxTTL extends the first restart wait. Init must look for locks of that
// length, and must keep the whole wait if it finds one.
func TestInitKeepsExtendedWait(t *testing.T) {
	for name, setup := range map[string]members.Setup{"not durable": {IsNew: true}, "durable": {IsNew: true, Durable: true}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := testutil.Server(t, "a:6379")
				onConfig(n, func() {})
				startFirstWait(t, schema.Settings{MaxTTL: 30 * time.Second, Nodes: 1}, n)
				testutil.Must(t, n.Set("k", owner))
				n.SetTTL("k", 50*time.Second)
				g := open(t, []*memory.Node{n}, schema.Settings{MaxTTL: time.Minute, Nodes: 1})
				if err := initialize(t, g, setup)[0]; nodeerr.CodeOf(err) != nodeerr.Waits {
					t.Errorf("got %v, want a restart wait", err)
				}
				if _, all := g.Check(t.Context()); all[0].Info.RestartWait() < time.Minute {
					t.Errorf("got a restart wait of %v, want one that covers 1m", all[0].Info.RestartWait())
				}
			})
		})
	}
}
