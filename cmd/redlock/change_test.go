package main

import (
	"strings"
	"testing"
	"time"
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
