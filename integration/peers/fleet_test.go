package main

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
)

func TestFleet(t *testing.T) {
	for _, w := range []workload{occasional(), hotKey(), semaphore()} {
		t.Run(w.Name, func(t *testing.T) {
			t.Parallel()
			w.Size, w.Period, w.minLength = 12, w.Period/15, time.Second
			found := mustMeasure(t, newRunner(t, "Fenced,Plain,redsync"), w)
			for _, c := range found.Clients {
				wantPositive(t, found, c.Name, "node µs", "client µs", "p50 ms", "commands", "served", "connections", "CPU limit")
			}
		})
	}
}

// No lock is faster than the servers' pauses allow, and the servers run again afterward.
func TestThrottled(t *testing.T) {
	w := throttled()
	w.Size, w.minLength = 6, 2*throttleStall
	found := mustMeasure(t, newRunner(t, "Fenced,redsync"), w)
	for _, c := range found.Clients {
		wantPositive(t, found, c.Name, "locks/s", "served")
		if p99 := found.Median(c.Name, "p99 ms"); p99 < benchrun.Milliseconds(throttlePeriod/2) {
			t.Errorf("%s: p99 is %v ms, want at least half of the throttle's period", c.Name, p99)
		}
	}
}

// Holders connect over TLS, lose their leases in a stall that is longer than the TTL, and get new ones.
func TestStall(t *testing.T) {
	if testing.Short() {
		t.Skip("the stall takes seconds")
	}
	for _, client := range []string{"Fenced", "Plain", "redsync"} {
		t.Run(client, func(t *testing.T) {
			t.Parallel()
			w := stallOfHolders()
			w.Size, w.TTL = 5, 3*time.Second
			found := mustMeasure(t, newRunner(t, client), w)
			if lost := found.Median(client, "lost"); lost < 5 || found.Median(client, "recovery s") == neverRecovered {
				t.Errorf("got %v, want 5 lost leases and a recovery", found.Figures)
			}
		})
	}
}

func TestFailedRecoveryIsShown(t *testing.T) {
	r := resultOf("stall", map[string][]benchrun.Figures{"Fenced": {{"recovery s": 2}, {"recovery s": neverRecovered}, {"recovery s": 3}}})
	if got := r.Of("Fenced", "recovery s") + ", " + r.Of("Fenced", "worst recovery s"); got != "3, over 40" {
		t.Errorf("got %q for the median and the worst run", got)
	}
}
