package chaos

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

func TestOutagesAreMeasured(t *testing.T) {
	var a availability
	down := errors.New("down")
	for at, err := range []error{nil, down, nil, down, down, down, nil} {
		a.record(time.Duration(at), []string{"a"}, redlock.Health{Need: 1, Nodes: []redlock.NodeHealth{{Addr: "a", Err: err}}})
	}
	if got := a.longestOutage(10); got != 3 || a.observed(1, 4) != refusing || a.observed(1, 2) != up {
		t.Errorf("got a longest outage of %d in %+v", got, a)
	}
}

// A gap begins at the end of the outage, not when the nodes respond again.
func TestAwaitLocking(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := NewRun(Config{})
		check := func(at time.Duration, err error) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.measured.record(at, []string{"a"}, redlock.Health{Need: 1, Nodes: []redlock.NodeHealth{{Addr: "a", Err: err}}})
		}
		check(time.Hour, errors.New("in its restart wait"))
		time.AfterFunc(time.Minute, func() { check(2*time.Hour, nil) })
		if got := r.AwaitLocking(t.Context()).Sub(r.Start); got != 2*time.Hour {
			t.Errorf("got %v, want the time of the check that succeeded", got)
		}
	})
}

// Only a custom fault that occurs once ignores the recovery after earlier ones.
func TestWhichFaultsKeepGaps(t *testing.T) {
	r := NewRun(Config{Faults: []testbed.Fault{mustParse("pause:holder@1s+1s"), mustParse("cut:holder@2s+1s/1m")}})
	r.Faults = append(r.Faults, mustParse("kill:holder@3s")) // as a preset does
	r.Bed = &testbed.Bed{}
	plan, err := r.Plan(time.Minute)
	if err != nil || plan[0].KeepsGap || !plan[1].KeepsGap || !plan[2].KeepsGap {
		t.Errorf("got %+v, %v", plan, err)
	}
}

// Every preset can be planned for any seed, even for a short run.
func TestPresets(t *testing.T) {
	nodes, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Embedded, Nodes: 11, Proxied: true})
	if err != nil {
		t.Fatal(err)
	}
	defer nodes.Close()
	for _, p := range Presets {
		if p.Layout != testbed.Independent {
			continue // these need real servers, and have no random faults
		}
		if p.Faults == nil && p.Random == nil {
			continue // nothing is scheduled
		}
		for seed := range uint64(100) {
			length := p.Duration
			if seed%2 == 1 {
				length = 15 * time.Second
			}
			faults := p.Plan(length, seed)
			_, err := nodes.Plan(faults, length, seed)
			clocks := p.Name == "clocks" && errors.Is(err, testbed.ErrUnsupported)
			if err != nil && !clocks || len(faults) == 0 {
				t.Errorf("%s for %v, seed %d: %d faults, %v", p.Name, length, seed, len(faults), err)
			}
		}
	}
}

// planOn returns a preset's injections on the given number of nodes.
func planOn(t *testing.T, name string, nodes int) []testbed.Injection {
	t.Helper()
	preset, _ := Find(name)
	r := NewRun(Config{Preset: preset, Nodes: testbed.Spec{Kind: testbed.Embedded, Nodes: nodes}, Notify: func(Event) {}})
	r.Faults = r.Preset.Plan(preset.Duration, 1)
	if err := r.Open(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer r.Bed.Close()

	plan, err := r.Plan(preset.Duration)
	if err != nil {
		t.Fatal(err)
	}
	return plan
}

// The presets that count nodes do what they say, whether the number is odd or even.
func TestPresetsCountNodes(t *testing.T) {
	for nodes, need := range map[int]int{3: 2, 4: 3, 5: 3, 6: 4} {
		for _, c := range []struct {
			preset       string
			faults, want int // how many nodes the first faults hit together
		}{
			{"kill-minority", 1, nodes - need},
			{"kill-majority", 1, need},
			{"demo", 2, nodes - need + 1},
			{"amnesia", 2, need},
		} {
			hit := map[int]bool{}
			for _, i := range planOn(t, c.preset, nodes)[:c.faults] {
				for _, node := range i.Nodes {
					hit[node] = true
				}
			}
			if len(hit) != c.want {
				t.Errorf("%s hits %d of %d nodes, want %d", c.preset, len(hit), nodes, c.want)
			}
		}
	}
}

// The default preset moves between three and five nodes only if the user has asked for one of those numbers.
func TestEverythingUsesTheRequestedNodes(t *testing.T) {
	preset, _ := Find("everything")
	for nodes := 1; nodes <= 7; nodes++ {
		r := NewRun(Config{Preset: preset, Nodes: testbed.Spec{Nodes: nodes}})
		if changes := r.Preset.Sometimes != nil; changes != (nodes == 3 || nodes == 5) {
			t.Errorf("%d nodes: got the changes %q", nodes, r.Preset.Sometimes)
		}
	}
}

// A fault that takes a while to inject has the same times everywhere, and the verdict names the faults that
// never ran.
func TestReportShowsWhatHappened(t *testing.T) {
	var announced []Event
	preset, _ := Find("sentinel")
	custom := []testbed.Fault{mustParse("pause:1@1s+1s"), mustParse("pause:1@5m+1s")}
	r := NewRun(Config{Preset: preset, Faults: custom, Notify: func(e Event) { announced = append(announced, e) }})
	r.Bed, r.Shared = &testbed.Bed{}, r.Shared-time.Minute
	i := testbed.Injection{Fault: custom[0], Nodes: []int{0}, Until: time.Second}
	for n, step := range []*time.Time{&i.Started, &i.Active, &i.Stopping, &i.Over} {
		*step = r.Start.Add(time.Duration(n+1) * time.Second)
		r.Record(i, Victim{})
	}
	r.History.Faults = r.Injected()
	rep := r.NewReport(time.Hour)
	log, band := rep.Log(), rep.Bands()[0]
	for n, drawn := range []float64{band.From, band.To} {
		if at := announced[n].At.Seconds(); log[n].At != at || drawn != at {
			t.Errorf("%q: announced at %v, logged at %v and drawn at %v", announced[n].Text, at, log[n].At, drawn)
		}
	}
	const want = "The run paused one node once. These planned faults never ran, so the run says nothing about them: kill-replica:1, planned-failover:1, kill:1, failover:1, isolate:1, pause:1@5m0s+1s."
	if got := rep.Summary(); !strings.Contains(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestFaultsReadPlainly(t *testing.T) {
	for want, faults := range map[string][]FaultCount{
		"killed a minority of the nodes once and killed one node once": {{"kill:minority", 1}, {"kill:1", 1}},
		"slowed node 2 by 5ms twice":                                   {{"slow:#2:5ms@1s+1s", 1}, {"slow:#2:5ms@9s", 1}},
		"killed and erased 2 nodes 1,200 times":                        {{"kill:2:empty", 1200}},
		"injected 7 faults of 6 kinds":                                 {{"kill:1", 2}, {"kill:2", 1}, {"cut:1", 1}, {"cut:2", 1}, {"pause:1", 1}, {"pause:2", 1}},
		"switched to nodes 1-5 once":                                   {{"nodes:1-5", 1}},
		"created a stale holder 3 times":                               {{"stale holder", 3}},
	} {
		if got := (&Report{Faults: faults}).Summary(); got != " The run "+want+"." {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// A node that grants no locks is restarting only if it was killed.
func TestNodeRowsNameTheStates(t *testing.T) {
	for fault, want := range map[string][]string{
		"kill":  {"up", "killed", "restarting", "up"},
		"pause": {"up", "paused", "not granting locks", "up"},
	} {
		r := &Report{
			Stopped: 4, addrs: []string{"a"}, measured: availability{changes: []change{{1, 1, refusing}, {3, 1, up}}},
			History: &history.History{Faults: []history.Fault{{Name: fault, Nodes: []int{1}, Begin: 1, Ending: 2}}},
		}
		var got []string
		for _, span := range r.NodeRows()[0].Spans {
			got = append(got, span.Kind.Name)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", fault, got, want)
		}
	}
}

// Faults are timed by the run's clock, however far that has drifted from Go's.
func TestRunHasOneClock(t *testing.T) {
	for _, args := range [][]string{nil, {"command"}} {
		r := NewRun(Config{
			Args: args, Nodes: testbed.Spec{Kind: testbed.Embedded, Nodes: 1},
			Faults: []testbed.Fault{mustParse("flush:1@0s")}, Notify: func(Event) {},
		})
		r.Shared -= time.Hour
		testutil.Must(t, r.Open(t.Context()))
		defer r.Bed.Close()
		plan, err := r.Plan(time.Second)
		testutil.Must(t, err)

		now := r.Now
		if args != nil { // This is how the command's locks are timed.
			now = func() time.Duration { return time.Since(r.Start) }
		}
		before := now()
		testutil.Must(t, r.Bed.Inject(t.Context(), plan, nil, func(i testbed.Injection) { r.Record(i, Victim{}) }))
		if f, after := r.Injected()[0], now(); f.Begin < before || f.Ending > after {
			t.Errorf("command %q: got %+v, want a fault between %v and %v", args, f, before, after)
		}
	}
}
