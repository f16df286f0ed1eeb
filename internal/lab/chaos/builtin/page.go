package builtin

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file presents the results of a run.

func lead(r *chaos.Report, nodes int) []string {
	processes, clients, began := 0, 0, r.Stopped
	for _, a := range r.History.Attempts {
		processes, clients, began = max(processes, a.Process), max(clients, a.Client), min(began, a.Called)
	}
	text := fmt.Sprintf("%d clients in %d processes took locks on %s for %v, with a TTL of %v and a MaxTTL of %v.",
		clients, processes, report.Count(nodes, "node"), (r.Stopped - began).Round(100*time.Millisecond), r.TTL, r.MaxTTL)
	if r.History.Plain {
		text += " Plain mode has no protection against data loss on the nodes or against paused holders."
	}
	return slices.DeleteFunc([]string{r.About, text, r.DefaultsText()}, func(s string) bool { return s == "" })
}

// tables returns the guarantees, their violations, and the impact of failovers.
func tables(r *chaos.Report) []report.Block {
	marks := map[history.Outcome]string{history.Pass: "✓ ", history.Fail: "✗ ", history.Unknown: "? "}
	promises := &report.Table{Head: []string{"guarantee", "samples", "observed"}, Tail: true}
	problems := &report.Table{Head: []string{"time", "violation"}, Tail: true}
	for _, one := range r.Verdict.Results {
		promises.Rows = append(promises.Rows, []string{marks[one.Outcome] + one.Promise, report.Grouped(one.Samples), one.Saw})
		for _, p := range one.Problems[:min(5, len(one.Problems))] {
			problems.Rows = append(problems.Rows, []string{fmt.Sprintf("%.2f s", p.At.Seconds()), p.Text})
		}
	}
	blocks := []report.Block{{Heading: "Checks", Table: promises,
		Text: "Each check is based on what the clients recorded. A question mark means that it had too few samples to be conclusive."}}
	if len(problems.Rows) > 0 {
		blocks = append(blocks, report.Block{Heading: "Violations", Table: problems,
			Text: "The first five for each check. See report.json for more."})
	}
	if len(r.Costs) > 0 {
		blocks = append(blocks, report.Block{Heading: "Impact of the faults", Table: r.CostTable(),
			Text: "Each row shows the worst case for one kind of fault, measured until the next fault, and the total number of leases lost. " +
				"A failover lasts until all other servers know the new master. " +
				"The longest gap is the longest time in which no uncontended key was locked. report.json lists every fault."})
	}
	return blocks
}

// charts returns the page's charts, which share one X axis.
func charts(r *chaos.Report) []report.Block {
	x := r.TimeAxis()
	latency := report.Axis{Name: "latency", Scale: report.Log, Format: func(v float64) string { return report.Short(time.Duration(v * 1e9)) }}
	bands, per := r.Bands(), r.Interval.Seconds()
	middle := func(p chaos.Point) float64 { return (p.At + r.Interval/2).Seconds() }
	chart := func(about string, y report.Axis, names []string, values func(chaos.Point) []float64) *report.Chart {
		return &report.Chart{About: about, X: x, Y: y, Lines: report.Lines(r.Series, middle, names, values), Bands: bands}
	}
	return []report.Block{
		{Heading: "Latency", Text: "Time to lock an uncontended key. A gap means that no call succeeded.",
			Chart: chart("latency over time", latency, []string{"p50", "p99"}, func(p chaos.Point) []float64 {
				return []float64{p.P50.Seconds(), p.P99.Seconds()}
			})},
		{Heading: "Leases", Text: "Leases acquired per second, and failed attempts to lock an uncontended key.",
			Chart: chart("leases over time", report.Axis{Name: "per second", Format: report.Grouped[float64]},
				[]string{"leases per second", "failed calls per second"}, func(p chaos.Point) []float64 {
					return []float64{float64(p.Leases) / per, float64(p.Failed) / per}
				})},
		{Heading: "Nodes", Text: "The state of each node. A node that may have lost data refuses locks during its restart wait.",
			Chart: &report.Timeline{About: "what happened to each node", X: x, Rows: r.NodeRows()}},
		{Heading: "Which process held which key", Text: "Each bar lasts as long as the client considered its lease valid.",
			Chart: &report.Timeline{About: "which process held which key", X: x, Bands: bands, Rows: holders(r)}},
	}
}

func holders(r *chaos.Report) (rows []report.Row) {
	spans := map[string][]report.Span{} // by key
	for _, a := range r.History.Attempts {
		held := a.Held()
		if a.Own || held.From == held.Until {
			continue
		}
		process := report.Kind{Color: report.Blue + report.Color(a.Process-1)%6, Name: chaos.ProcessName(a.Process)}
		for _, key := range a.Keys {
			if a.Limit > 0 {
				key += fmt.Sprint("/", a.Slot)
			}
			if a.Shared { // readers overlap, so each process gets its own row
				key += fmt.Sprint(" read by ", a.Process)
			}
			spans[key] = append(spans[key], report.Span{From: held.From.Seconds(), To: held.Until.Seconds(), Kind: process,
				Title: fmt.Sprintf("client %d, fencing token %d", a.Client, a.Fence)})
		}
	}
	for _, key := range slices.Sorted(maps.Keys(spans)) {
		rows = append(rows, report.Row{Name: key, Spans: spans[key]})
	}
	return rows
}
