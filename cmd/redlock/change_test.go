package main

import (
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// A single-node deployment must not lose its data during a change, and the operator is warned about
// this.
func TestChangeOfOneNode(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("init", "-a", "d")
		w.nodes[3].StopSaving()
		w.expect(w.run("nodes", "set", "-a", "d", "d,e"), exitPass, "d:6379 must not restart until the change is complete")
	})
}

// Clients with a longer MaxTTL follow the nodes, but init must not appear to have applied that value.
func TestInitWithAnotherMaxTTL(t *testing.T) {
	inWorld(t, func(w *world) {
		const advice = "already configured with MaxTTL 10s, not 30s: to change it, run redlock nodes set --max-ttl 30s"
		w.expect(w.run("init", "--max-ttl", "30s", "--durable"), exitFail, advice)
		w.expect(w.run("init", "--max-ttl", "5s"), exitFail, "MaxTTL 10s, not 5s")
		w.expect(w.run("doctor"), exitPass, "grants no locks for 12s after a restart") // the nodes are not durable
		w.expect(w.run("init", "--max-ttl", "10s"), exitPass)
		w.expect(w.run("init"), exitPass)
		t.Setenv("REDLOCK_MAX_TTL", "30s")
		w.expect(w.run("init", "--json"), exitFail, advice)
		w.expect(w.run("nodes"), exitPass, "MaxTTL 10s")
	}, "--max-ttl", "10s")
}

// Server d starts from an old dump of node a, which has been replaced since. The commands that are given d's address
// name the copy, and don't let it take the node's place.
func TestCommandsOnAClone(t *testing.T) {
	inWorld(t, func(w *world) {
		w.cloneAndReplace()

		w.expect(w.run("doctor", "-a", "d"), exitFail, copied)
		w.expect(w.run("nodes", "set", "-a", "d", "--deployment", "staging", "--json"), exitFail, `"complete":false,"error":"`+copied)
		w.expect(w.run("nodes"), exitPass, "3 of 3 nodes grant locks", `deployment ""`)
	})
}

const copied = "d:6379 and a:6379 are different servers"

// cloneAndReplace starts server d from the data of node a, and then replaces a with an empty server.
func (w *world) cloneAndReplace() {
	w.must("doctor")
	for _, key := range []string{schema.MetaKey, schema.NodesKey, schema.ServersKey} {
		value, err := w.nodes[0].Get(key)
		testutil.Must(w, err)
		testutil.Must(w, w.nodes[3].Set(key, value))
	}

	w.nodes[0].Restart(true)
	w.run("doctor")
	time.Sleep(time.Minute)
}

// An interrupt does not let the copy take the node's place either, even if the search has not found it yet.
func TestInterruptedCommandsOnAClone(t *testing.T) {
	inWorld(t, func(w *world) {
		w.cloneAndReplace()
		for _, n := range w.nodes {
			n.Slow(time.Millisecond, 0)
		}

		for _, command := range []string{"doctor -a d", "nodes set -a d --deployment staging"} {
			for after := time.Duration(0); after < 50*time.Millisecond && !w.Failed(); after += 3 * time.Millisecond {
				ctx, cancel := context.WithTimeout(w.ctx, after)
				w.expect(w.runTo(ctx, io.Discard, strings.Fields(command)...), exitFail)
				cancel()
				w.expect(w.run("doctor", "-a", "d"), exitFail, copied)
			}
		}
		w.expect(w.run("nodes"), exitPass, "3 of 3 nodes grant locks", `deployment ""`)
	})
}

// A server has moved to another address. The list keeps both, and doctor has a line for the old one.
func TestAddressesOfAMovedServer(t *testing.T) {
	inWorld(t, func(w *world) {
		if out := w.must("nodes"); strings.Contains(out, "Stored") {
			w.Errorf("the addresses are repeated in:\n%s", out)
		}

		w.nodes[0].Name = "x:6379"
		w.expect(w.run("doctor", "-a", "x,b,c"), exitFail, "restarted")
		time.Sleep(time.Minute)
		w.expect(w.run("nodes", "-a", "x,b,c"), exitPass, "Stored addresses: x:6379: a:6379, x:6379 b:6379: b:6379")
		w.expect(w.run("nodes", "-a", "x,b,c", "--json"), exitPass, `"stored":[{"node":"x:6379","addrs":["a:6379","x:6379"]},`)
		w.expect(w.run("doctor", "-a", "x,b,c,d"), exitPass, "d:6379 is not a node; it leads to an empty server")
	})
}

// doctor identifies each server by its product name.
func TestDoctorNamesValkey(t *testing.T) {
	inWorld(t, func(w *world) {
		for _, n := range w.nodes {
			n.Slow(time.Millisecond, 0)
		}
		w.nodes[0].SetInfo(map[string]string{"redis_version": "7.2.4", "valkey_version": "9.1.0"})
		w.nodes[1].SetInfo(map[string]string{"redis_version": "7.2.4"})
		w.expect(w.run("doctor"), exitPass, "a:6379 grants locks (Valkey 9.1.0, ", "b:6379 grants locks (Redis 7.2.4, ")
	})
}

// Without a terminal, a change does not prompt for confirmation. Its first line of output describes
// the change.
func TestChangeInAScript(t *testing.T) {
	inWorld(t, func(w *world) {
		o := w.run("nodes", "set", "d")
		w.expect(o, exitPass, "1 of 1 node grants locks")
		if first, _, _ := strings.Cut(o.stderr, "\n"); first != "redlock: adding d:6379; removing a:6379, b:6379, c:6379; new list: d:6379" {
			w.Errorf("the first line is %q", first)
		}
	})
}

// A ticket survives the nodes losing their data one after another, provided that a readiness probe
// runs for each node.
func TestReadyRefills(t *testing.T) {
	inWorld(t, func(w *world) {
		ticket := w.must("lock", "--for", "1h", "deploy")
		for _, n := range w.nodes[:3] {
			n.Restart(true)
			w.expect(w.run("status", "--ready", n.Name), exitFail, "copied 1 ticket or finished job")
			for w.run("status", "--ready", n.Name).code != exitPass {
				time.Sleep(5 * time.Second)
			}
		}
		w.expect(w.run("lock", "--wait", "0", "deploy"), exitFail, "held by a ticket")
		w.must("unlock", ticket)
	})
}
