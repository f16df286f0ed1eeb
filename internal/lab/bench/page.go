package bench

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// Axes that several charts have.
var (
	countAxis   = report.Axis{Format: report.Grouped[float64]}
	latencyAxis = report.Axis{Scale: report.Log, Format: short}
)

const interruptedNote = "The benchmark was interrupted, so these results are partial."

// Page presents the result with charts.
func (r *Result) Page() *report.Page {
	return &report.Page{
		Title: "What a lock costs",
		Lead:  append([]string{report.Grouped(r.PerSecond) + " locks/s"}, r.setup(r.describeNodes(), plural(r.Load.Workers, "worker"))...),
		Blocks: []report.Block{
			{Heading: "Latency", Table: r.latencyTable()},
			{
				Heading: "Latency by percentile",
				Chart:   percentileChart([]report.Line{r.Lock.percentiles("lock"), r.Unlock.percentiles("unlock")}),
			},
			{Heading: "Lock latency over time", Chart: r.latencyChart()},
			{Heading: "Throughput over time", Chart: r.throughputChart()},
			{Heading: "Memory over time", Text: "Total memory of the client processes.", Chart: r.memoryChart()},
			{
				Heading: "Nodes",
				Text:    "How each node answered, and how quickly. A node usually refuses because another client holds the key.",
				Table:   r.nodeTable(),
			},
		},
		Footer: r.notes(),
	}
}

func (r *Result) describeNodes() string {
	switch {
	case r.Layout != testbed.Independent:
		return testbed.Spec{Kind: r.Kind, Layout: r.Layout}.Describe()
	case r.Kind == "":
		return plural(len(r.Nodes), "existing node")
	}
	return fmt.Sprintf("%s (%s)", setupName(len(r.Nodes), r.Scenario), r.Kind.Plural())
}

// setup describes what was measured: the nodes, the load and the machine.
func (r *Result) setup(nodes, workers string) []string {
	l := &r.Load
	if r.Nodes[0].Version != "" {
		nodes += ", version " + r.Nodes[0].Version
	}
	if r.Kind != "" && r.Kind != testbed.Embedded && r.Layout == testbed.Independent {
		nodes += ", appendfsync always"
	}
	lines := []string{"Nodes: " + nodes}
	if len(r.RTT) > 0 {
		var times []string
		for _, ms := range r.RTT {
			times = append(times, short(ms))
		}
		lines = append(lines, "Simulated round-trip times: "+strings.Join(times, ", "))
	}
	if l.Processes > 1 {
		workers += " in each of " + plural(l.Processes, "process")
	}
	workers += fmt.Sprintf(" for %s, keys %s, TTL %v", short(r.Seconds*1000), l.Keys, l.TTL)
	if l.Rate > 0 {
		workers += fmt.Sprintf(", target rate %g locks/s", l.Rate)
	}
	if l.Hold > 0 {
		workers += fmt.Sprintf(", each lock held for %v", l.Hold)
	}
	if l.Plain {
		workers += ", plain mode"
	}
	return append(lines, "Load: "+workers, "Machine: "+r.Machine+", "+r.Started.Format(time.DateTime))
}

func (r *Result) latencyTable() *report.Table {
	row := func(name string, l Latency) []string {
		return []string{name, l.text(50), l.text(99), l.text(99.9), l.text(100)}
	}
	return &report.Table{
		Head: []string{"", "p50", "p99", "p99.9", "max"},
		Rows: [][]string{row("lock", r.Lock), row("unlock", r.Unlock)},
	}
}

func (r *Result) nodeTable() *report.Table {
	table := &report.Table{
		Head: []string{"node", "granted", "refused", "failed", "p50", "p99", "last error"},
		Tail: true,
	}
	for _, n := range r.Nodes {
		table.Rows = append(table.Rows, []string{
			n.Addr,
			report.Grouped(n.Granted),
			report.Grouped(n.Refused),
			report.Grouped(n.Failed),
			n.Answer.text(50),
			n.Answer.text(99),
			n.Error,
		})
	}
	return table
}

func (r *Result) latencyChart() *report.Chart {
	y := latencyAxis
	y.Name = "latency"
	return r.chart(y, []string{"p50", "p99"}, func(p Point) []float64 {
		return []float64{p.P50, p.P99}
	})
}

func (r *Result) throughputChart() *report.Chart {
	return r.chart(countAxis, []string{"locks per second"}, func(p Point) []float64 {
		return []float64{p.PerSecond}
	})
}

func (r *Result) memoryChart() *report.Chart {
	y := report.Axis{Format: func(v float64) string { return report.Grouped(v) + " MB" }}
	return r.chart(y, []string{"memory"}, func(p Point) []float64 {
		return []float64{float64(p.Memory) / (1 << 20)}
	})
}

// chart draws figures over time, with the faults behind them.
func (r *Result) chart(y report.Axis, names []string, values func(Point) []float64) *report.Chart {
	seconds := func(v float64) string { return fmt.Sprintf("%g s", math.Round(v*100)/100) }
	c := &report.Chart{
		About: names[0] + " over time",
		X:     report.Axis{Name: "time", Max: r.Seconds, Format: seconds},
		Y:     y,
		Lines: report.Lines(r.Series, func(p Point) float64 { return p.At }, names, values),
	}
	for _, f := range r.Faults {
		c.Bands = append(c.Bands, report.Band{
			Name: fmt.Sprintf("%s:%s", f.Fault.Kind, f.Fault.Target),
			From: r.secondsAt(f.Started),
			To:   r.secondsAt(f.Over),
		})
	}
	return c
}

// secondsAt returns how far the run was at t.
func (r *Result) secondsAt(t time.Time) float64 { return t.Sub(r.Started).Seconds() }

// notes returns the figures that don't fit a table.
func (r *Result) notes() []string {
	var notes []string
	note := func(format string, args ...any) { notes = append(notes, fmt.Sprintf(format, args...)) }
	if r.Locks > 0 {
		note("The client used %s of CPU time per lock and %d MB of memory at the end.", short(r.CPU/1000), r.Memory>>20)
	}
	if r.Load.Keys != "distinct" && r.Locks > 0 {
		note("%.0f%% of locks were handed off within a process.", 100*float64(r.Handoffs)/float64(r.Locks))
		note("A lock took %.2f rounds of requests to the nodes on average.", float64(r.Rounds)/float64(r.Locks))
		note("Each worker got %s to %s locks.", report.Grouped(r.Fewest), report.Grouped(r.Most))
	}
	if r.Unfinished > 0 {
		note("At the end, %s had been waiting for more than %v.", plural(r.Unfinished, "call"), unfinishedAfter)
	}
	notes = append(notes, r.incidents()...)
	if r.Interrupted {
		note(interruptedNote)
	}
	return notes
}

// incidents lists the errors and the faults.
func (r *Result) incidents() []string {
	var all []string
	for _, text := range slices.Sorted(maps.Keys(r.Errors)) {
		all = append(all, fmt.Sprintf("%s failed: %s", plural(r.Errors[text], "call"), text))
	}
	for _, f := range r.Faults {
		all = append(all, fmt.Sprintf("Fault %s, from %.2fs to %.2fs", faultText(f), r.secondsAt(f.Started), r.secondsAt(f.Over)))
	}
	return all
}

func faultText(f testbed.Injection) string {
	var nodes []string
	for _, n := range f.Nodes {
		nodes = append(nodes, strconv.Itoa(n+1))
	}
	noun := "node"
	if len(nodes) > 1 {
		noun = "nodes"
	}
	return fmt.Sprintf("%s on %s %s", f.Fault, noun, strings.Join(nodes, ", "))
}
