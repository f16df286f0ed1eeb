package chaos

import (
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

const ms = time.Millisecond

// A fault on a node with replicas excuses only the outage of a failover and its restart wait.
func TestWhatFailoversMayCost(t *testing.T) {
	const s = time.Second
	start := time.Now()
	for _, row := range []struct {
		name              string
		layout            testbed.Layout
		kind              testbed.FaultKind
		failsOver         bool
		ending, recovered time.Duration // recovered excludes the grace period and the restart wait
		waits, tolerated  bool
	}{
		{"a new master with a replica grants", testbed.Sentinel, testbed.Kill, true, 3 * s, 4 * s, true, false},
		{"the old master is back first", testbed.Sentinel, testbed.Isolate, false, 8 * s, 20 * s, true, false},
		{"one of two replicas is enough", testbed.Sentinel, testbed.KillReplica, false, 8 * s, 20 * s, false, true},
		{"a new master needs the old one as its replica", testbed.Cluster, testbed.Kill, true, 8 * s, 20 * s, true, false},
		{"a master needs its only replica", testbed.Cluster, testbed.KillReplica, false, 8 * s, 20 * s, false, false},
	} {
		r := &Run{Start: start, Bed: &testbed.Bed{}, History: &history.History{}}
		r.Nodes.Layout, r.MaxTTL = row.layout, s
		i := testbed.Injection{Fault: testbed.Fault{Kind: row.kind}, Nodes: []int{0},
			Started: start, Active: start.Add(s), Stopping: start.Add(8 * s), Over: start.Add(20 * s)}
		if row.failsOver {
			i.Promoted, i.Replaced = start.Add(3*s), start.Add(4*s)
		}
		recovered := row.recovered + Grace
		if row.waits {
			recovered += r.RestartWait()
		}
		f := r.fault(i, Victim{})
		if !f.Down || f.Ending != row.ending || f.Recovered != recovered || f.Tolerated != row.tolerated || (f.Failover == 3*s) != row.failsOver {
			t.Errorf("%s: got %+v", row.name, f)
		}
	}
}

// A planned failover excuses its write pause, and a restart wait only if it caused one.
func TestWhatPlannedFailoversMayCost(t *testing.T) {
	const s = time.Second
	start := time.Now()
	for _, waits := range []bool{false, true} {
		r := &Run{Start: start, Bed: &testbed.Bed{}, History: &history.History{}}
		r.Nodes.Layout, r.MaxTTL = testbed.Sentinel, 30*s
		r.handoff = handoff{Span: history.Span{From: 5 * s, Until: 6 * s}, waits: waits}
		end := start.Add(20 * s) // The command has waited for the Sentinels, before and afterwards.
		f := r.fault(testbed.Injection{Fault: testbed.Fault{Kind: testbed.PlannedFailover}, Nodes: []int{0},
			Started: start, Active: end, Stopping: end, Over: end}, Victim{})
		want := 6*s + Grace
		if waits {
			want += r.RestartWait()
		}
		if f.Begin != 5*s || f.Recovered != want || f.Failover != s || f.Down {
			t.Errorf("with a wait: %t: got %+v", waits, f)
		}
	}
}

// The cost table shows the worst case for each kind of fault, the TTLs in effect, and the total number
// of lost leases.
func TestCostText(t *testing.T) {
	r := &Report{TTL: 2 * time.Second, MaxTTL: 2 * time.Second, Costs: []history.Cost{
		{Fault: history.Fault{Name: "kill", Failover: 3 * time.Second}, Gap: 80 * ms, Lost: 1},
		{Fault: history.Fault{Name: "move"}, Gap: 20 * ms},
		{Fault: history.Fault{Name: "kill", Failover: 2 * time.Second}, Gap: 40 * ms, Lost: 2},
	}}
	const want = "TTL MaxTTL leases lost kill 2 2s to 3s 80ms 2s 2s 3 move 1 – 20ms 2s 2s 0 The restart wait was 2.4s in this run; with the default MaxTTL it is 36s"
	if got := strings.Join(strings.Fields(r.CostText()), " "); !strings.Contains(got, want) {
		t.Errorf("got %s", got)
	}
	for line := range strings.Lines(r.CostText()) {
		if len([]rune(line)) > 81 {
			t.Errorf("more than 80 columns: %s", line)
		}
	}
	if r.MaxTTL = redlock.DefaultMaxTTL; strings.Contains(r.CostText(), "--defaults") {
		t.Errorf("with the default MaxTTL, got %s", r.CostText())
	}
}
