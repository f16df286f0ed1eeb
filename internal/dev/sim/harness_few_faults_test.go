package sim

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains the code shared by the small simulations: services (holders_test.go) and races
// (races_test.go). A storm injects all kinds of faults at once, so it excuses most lost leases and
// rarely lines up three events within milliseconds. A small simulation injects few faults, and
// targets one of these two blind spots.

// newSmallSimulation returns a simulation with new nodes and no processes. It must be called inside a
// synctest bubble.
func newSmallSimulation(t *testing.T, seed uint64, nodes, replicas int, maxTTL time.Duration) *simulation {
	w := &simulation{t: t, seed: seed, start: time.Now(), maxTTL: maxTTL, listTTL: maxTTL, replicas: replicas, forgets: true}
	w.groups = make(map[*memory.Node]*group)
	for i := range nodes {
		w.nodes = append(w.nodes, w.newNode(i))
		if replicas > 0 {
			w.replicate(w.nodes[i])
		}
	}
	w.given = w.nodes
	w.history.Nodes, w.history.Drift = nodes, clock.Drift(maxTTL)
	w.history.Timeout, w.history.RoundTrip = redlock.DefaultNodeTimeout, usualTrip
	w.history.Need = map[string]int{"exclusion": 0, "fences": 0}
	return w
}

// launchSmall starts a process with the default NodeTimeout. The first process initializes the nodes.
func (w *simulation) launchSmall(id int, ttl time.Duration) *process {
	cfg := redlock.Config{TTL: ttl.Truncate(time.Millisecond), MaxTTL: w.maxTTL, NodeTimeout: redlock.DefaultNodeTimeout, Mode: w.mode()}
	p := w.open(id, cfg, w.random(1000+uint64(id)))
	if id == 1 {
		if err := p.locker.SkipRestartWait(context.Background()); err != nil {
			w.t.Fatal(err)
		}
	}
	return p
}

// judgeOnly checks the history against the named guarantees only.
func (w *simulation) judgeOnly(promises ...string) {
	w.tally.simulated = w.now()
	for _, a := range w.history.Attempts {
		if a.Error == "" {
			w.tally.locks++
		}
	}
	for _, r := range w.history.Check().Results {
		for _, problem := range r.Problems {
			if slices.Contains(promises, r.Name) {
				w.broken("%s: %s: %s", r.Name, r.Promise, problem.Text)
			}
		}
	}
}

// checkSmall runs the simulations selected by the flags, and logs a summary.
func (k kind) checkSmall(t *testing.T) {
	var total tally
	began := time.Now()
	for s := *seed; s < *seed+uint64(*seeds); s++ {
		k.check(t, s, &total)
	}
	t.Logf("%d simulations from seed %d, %.1f simulated hours in %v: %d locks, %d lost leases, %d faults, %d late requests, %d tickets delivered twice, %d promises broken; history %s",
		*seeds, *seed, total.simulated.Hours(), time.Since(began).Round(time.Second/10), total.locks,
		total.lost, total.faults, total.late, total.twice, len(total.problems), total.digest)
	if k.name == "Calls" {
		total.checkEarlyWrites(t)
	}
	holdsUpRequests := k.name != "Calls"
	if showsEnough := total.locks > 0 && (total.late > 0 || *seeds < 50 || !holdsUpRequests); !showsEnough && !t.Failed() {
		t.Error("the test shows too little")
	}
}
