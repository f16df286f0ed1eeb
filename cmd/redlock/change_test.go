package main

import (
	"testing"
	"time"
)

// The only node of a deployment must not lose its data during a change, and the operator is told.
func TestChangeOfOneNode(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("init", "-a", "d")
		w.nodes[3].StopSaving()
		w.expect(w.run("nodes", "set", "-a", "d", "d,e"), exitPass, "d:6379 must not restart until the change is over")
	})
}

// Clients with a longer MaxTTL follow the nodes, but init does not seem to have set that.
func TestInitWithAnotherMaxTTL(t *testing.T) {
	inWorld(t, func(w *world) {
		const advice = "set up for MaxTTL 10s, and init was given 30s: to change it, use redlock nodes set --max-ttl 30s"
		w.expect(w.run("init", "--max-ttl", "30s", "--durable"), exitFail, advice)
		w.expect(w.run("init", "--max-ttl", "5s"), exitFail, "init was given 5s")
		w.expect(w.run("doctor"), exitPass, "note grants no locks for") // they are not durable
		w.expect(w.run("init", "--max-ttl", "10s"), exitPass)
		w.expect(w.run("init"), exitPass)
		t.Setenv("REDLOCK_MAX_TTL", "30s")
		w.expect(w.run("init", "--json"), exitFail, advice)
		w.expect(w.run("nodes"), exitPass, "MaxTTL 10s")
	}, "--max-ttl", "10s")
}

// doctor calls each server by its name.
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
