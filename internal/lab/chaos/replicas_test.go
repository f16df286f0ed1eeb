package chaos

import (
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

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
		r := &run{start: start, nodes: &testbed.Bed{}, history: &history.History{}}
		r.Nodes.Layout, r.MaxTTL = row.layout, s
		i := testbed.Injection{Fault: testbed.Fault{Kind: row.kind}, Nodes: []int{0},
			Started: start, Active: start.Add(s), Stopping: start.Add(8 * s), Over: start.Add(20 * s)}
		if row.failsOver {
			i.Promoted, i.Replaced = start.Add(3*s), start.Add(4*s)
		}
		recovered := row.recovered + grace
		if row.waits {
			recovered += r.wait()
		}
		f := r.fault(i)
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
		r := &run{start: start, nodes: &testbed.Bed{}, history: &history.History{}}
		r.Nodes.Layout, r.MaxTTL = testbed.Sentinel, 30*s
		r.handoff = handoff{Span: history.Span{From: 5 * s, Until: 6 * s}, waits: waits}
		end := start.Add(20 * s) // The command has waited for the Sentinels, before and afterwards.
		f := r.fault(testbed.Injection{Fault: testbed.Fault{Kind: testbed.PlannedFailover}, Nodes: []int{0},
			Started: start, Active: end, Stopping: end, Over: end})
		want := 6*s + grace
		if waits {
			want += r.wait()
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

// With the library's defaults, a preset's faults last for the same number of TTLs, and each restart
// wait is over before the next fault on a node with replicas.
func TestDefaults(t *testing.T) {
	for _, name := range []string{"sentinel", "cluster"} {
		preset, _ := Find(name)
		short, long := &run{Config: Config{Preset: preset}}, &run{Config: Config{Preset: preset, Defaults: true}}
		short.complete()
		long.complete()
		if long.TTL != redlock.DefaultTTL || long.MaxTTL != redlock.DefaultMaxTTL || long.Duration != 5*short.Duration {
			t.Errorf("%s: got the TTL %v and MaxTTL %v, for %v", name, long.TTL, long.MaxTTL, long.Duration)
		}
		for i, f := range long.Faults {
			if f.Length/long.TTL != short.Faults[i].Length/short.TTL {
				t.Errorf("%s: %s has become %s", name, short.Faults[i], f)
			}
			waits := effects[f.Kind].waits
			if waits && i+1 < len(long.Faults) && f.Start+f.Length+long.wait() > long.Faults[i+1].Start {
				t.Errorf("%s: %s begins in the restart wait of %s", name, long.Faults[i+1], f)
			}
		}
	}
}
