package main

import (
	"slices"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// When the container of a master with two replicas is killed, no locks are granted until Sentinel has
// promoted a replica. Locking resumes after the restart wait, and all guarantees hold.
func TestSentinelMasterIsKilled(t *testing.T) {
	cost := killMaster(t, testbed.Sentinel, 13*time.Second, map[string]int{"outage": 1, "notice": 1})
	if cost.Fault.Failover <= 0 {
		t.Errorf("got the fault %+v, want a failover", cost.Fault)
	}
}

// When the container of a cluster master is killed, the other two shards stay available: no lease is
// lost, and no client waits for the failover.
func TestClusterMasterIsKilled(t *testing.T) {
	cost := killMaster(t, testbed.Cluster, 9*time.Second, nil)
	if cost.Lost > 0 || cost.Gap >= cost.Fault.Failover {
		t.Errorf("lost %d leases, and went %v without a lock in a failover of %v", cost.Lost, cost.Gap, cost.Fault.Failover)
	}
}

// killMaster runs a chaos test on containers, in which a master is killed after one second and stays
// down. Clients must acquire locks after the failover.
func killMaster(t *testing.T, layout testbed.Layout, length time.Duration, need map[string]int) history.Cost {
	report := play(t, chaos.Config{
		Nodes: testbed.Spec{Kind: testbed.Docker, Layout: layout}, Duration: length,
		Preset: chaos.Preset{
			Faults: []string{"kill:1@1s"}, Need: need,
			Processes: [][]string{{"short", "free", "keep"}, {"short", "long", "free"}},
		},
	})
	if len(report.Costs) != 1 {
		t.Fatalf("got the costs %+v, want those of one fault", report.Costs)
	}
	cost := report.Costs[0]
	t.Logf("\n%s", report.CostText())
	replaced := cost.Fault.Active + cost.Fault.Failover
	lockedAfter := slices.ContainsFunc(report.History.Attempts, func(a history.Attempt) bool {
		return a.Own && a.Error == "" && a.Called > replaced
	})
	if !lockedAfter {
		t.Errorf("no lock was acquired after the failover at %v", replaced)
	}
	return cost
}
