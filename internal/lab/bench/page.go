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

// Axes shared by several charts.
var (
	countAxis   = report.Axis{Format: report.Grouped[float64]}
	latencyAxis = report.Axis{Scale: report.Log, Format: short}
)

const (
	interruptedNote = "The benchmark was interrupted, so these results are partial."
	percentileText  = "The latency at each percentile: 99% of calls were at least as fast as the value at p99. " +
		"Both axes are logarithmic. A line stops early if there were too few calls to measure its tail."
)

var nodeNouns = map[testbed.Kind]string{
	"":               "existing node",
	testbed.Docker:   "Redis container",
	testbed.Process:  "redis-server process",
	testbed.Embedded: "in-memory node",
}

// Page presents the result with charts.
func (r *Result) Page() *report.Page {
	return &report.Page{
		Title: "Lock latency and throughput",
		Lead: slices.Concat(
			[]string{r.headline()},
			r.describeLoad(report.Count(r.Load.Workers, "worker")),
			[]string{r.describeServers(r.describeNodes()), r.describeMachine()},
		),
		Blocks: []report.Block{
			{
				Heading: "Latency",
				Text:    "How long it took to acquire and to release a lock. Lock latency includes any time spent waiting for another holder.",
				Table:   r.latencyTable(),
			},
			{
				Heading: "Latency by percentile",
				Text:    percentileText,
				Chart:   percentileChart([]report.Line{r.Lock.percentiles("lock"), r.Unlock.percentiles("unlock")}),
			},
			{Heading: "Lock latency over time", Text: "The median and the 99th percentile of the time to acquire a lock.", Chart: r.latencyChart()},
			{Heading: "Throughput over time", Text: "Locks acquired and released per second, by all workers combined.", Chart: r.throughputChart()},
			{Heading: "Memory over time", Text: "Total memory of the client processes.", Chart: r.memoryChart()},
			{
				Heading: "Nodes",
				Text: "How each node responded to requests, and its response time. A refusal usually means that another client held the key. " +
					"A failure is an error or a timeout.",
				Table: r.nodeTable(),
			},
		},
		Warnings: warnIfPartial(r.Interrupted),
		Footer:   r.notes(),
	}
}

func warnIfPartial(interrupted bool) []string {
	if interrupted {
		return []string{interruptedNote}
	}
	return nil
}

func (r *Result) headline() string {
	text := report.Grouped(r.PerSecond) + " locks/s"
	if len(r.RTT) > 0 {
		text += " with a simulated RTT of " + r.roundTrips()
	}
	return text
}

// roundTrips lists the simulated round-trip times.
func (r *Result) roundTrips() string {
	var times []string
	for _, ms := range r.RTT {
		times = append(times, short(ms))
	}
	return strings.Join(times, ", ")
}

// describeLoad says what the workers did.
func (r *Result) describeLoad(workers string) []string {
	l := &r.Load
	if l.Processes > 1 {
		workers += " in each of " + report.Count(l.Processes, "process")
	}
	pace := "as fast as possible"
	if l.Rate > 0 {
		pace = fmt.Sprintf("at a target rate of %s locks/s", strconv.FormatFloat(l.Rate, 'f', -1, 64))
	}
	locks := fmt.Sprintf("Locks: %s; TTL %v", l.Keys.describe(), l.TTL)
	if l.Hold > 0 {
		locks += fmt.Sprintf("; held for %v", l.Hold)
	}
	if l.Plain {
		locks += "; plain mode"
	}
	return []string{fmt.Sprintf("Load: %s locking and unlocking %s for %s", workers, pace, short(r.Seconds*1000)), locks}
}

func (r *Result) describeNodes() string {
	if r.Layout != testbed.Independent {
		return testbed.Spec{Kind: r.Kind, Layout: r.Layout}.Describe()
	}
	return report.Count(len(r.Nodes), nodeNouns[r.Kind])
}

// describeServers says which Redis the nodes ran, and how it wrote to disk.
func (r *Result) describeServers(nodes string) string {
	if r.Kind == testbed.Embedded {
		return "Nodes: " + nodes + " (slower than real Redis; no persistence)"
	}
	details := "appendfsync " + r.Appendfsync
	if r.Appendfsync == "off" {
		details = "appendonly no"
	}
	if version := r.Nodes[0].Version; version != "" { // It is empty if the node did not respond.
		details = "version " + version + ", " + details
	}
	if r.Durable {
		details += ", durable"
	}
	return "Nodes: " + nodes + " (" + details + ")"
}

func (r *Result) describeMachine() string {
	return "Machine: " + r.Machine + ", " + r.Started.Format(time.DateTime)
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
		Head: slices.Concat([]string{"node"}, r.placeHead(), []string{"granted", "refused", "failed", "p50", "p99", "last error"}),
		Tail: true,
	}
	for _, n := range r.Nodes {
		table.Rows = append(table.Rows, slices.Concat([]string{n.Addr}, r.place(n), []string{
			report.Grouped(n.Granted),
			report.Grouped(n.Refused),
			report.Grouped(n.Failed),
			n.Answer.text(50),
			n.Answer.text(99),
			n.Error,
		}))
	}
	return table
}

// placeHead returns the heads of the columns that [Result.place] fills.
func (r *Result) placeHead() (head []string) {
	if r.Zones != nil {
		head = append(head, "zone")
	}
	if r.RTT != nil {
		head = append(head, "RTT")
	}
	return head
}

// place returns a node's zone and its simulated round-trip time, if the run has those.
func (r *Result) place(n NodeResult) (cells []string) {
	if r.Zones != nil {
		cells = append(cells, n.Zone)
	}
	if r.RTT != nil {
		cells = append(cells, short(n.RTT))
	}
	return cells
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

// chart plots values over time, and shades the faults and the restart waits.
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
	for _, w := range r.RestartWaits {
		c.Bands = append(c.Bands, report.Band{Name: report.RestartWait, From: w.From, To: min(w.To, r.Seconds)})
	}
	return c
}

// secondsAt converts t to seconds since the measurement started.
func (r *Result) secondsAt(t time.Time) float64 { return t.Sub(r.Started).Seconds() }

// notes returns the figures that don't fit a table.
func (r *Result) notes() []string {
	var notes []string
	note := func(format string, args ...any) { notes = append(notes, fmt.Sprintf(format, args...)) }
	if r.Locks > 0 {
		note("Clients used %s of CPU time per lock, and %s MB of memory at the end.", short(r.CPU/1000), report.Grouped(int64(r.Memory>>20)))
	}
	if r.Load.Keys != "distinct" && r.Locks > 0 {
		note("%.0f%% of locks were handed off between workers in the same process.", 100*float64(r.Handoffs)/float64(r.Locks))
		note("On average, a lock needed %.2f rounds of requests to the nodes.", float64(r.Rounds)/float64(r.Locks))
		if r.Fewest == r.Most {
			note("Each worker acquired %s.", report.Count(r.Most, "lock"))
		} else {
			note("Each worker acquired between %s and %s locks.", report.Grouped(r.Fewest), report.Grouped(r.Most))
		}
	}
	notes = append(notes, r.incidents(true)...)
	return notes
}

// incidents lists the errors and, if full is set, also the failed requests, the unfinished locks, the faults
// and the restart waits.
func (r *Result) incidents(full bool) []string {
	var all []string
	for _, text := range slices.Sorted(maps.Keys(r.Errors)) {
		all = append(all, fmt.Sprintf("%s failed: %s", report.Count(r.Errors[text], "call"), text))
	}
	if !full || r.majorityKilled() {
		return all
	}
	if common := r.CommonFailure; common.Count > 0 {
		var failed int64
		for _, n := range r.Nodes {
			failed += n.Failed
		}
		all = append(all, fmt.Sprintf("%s to the nodes failed. Most common reason (%s): %s", report.Count(failed, "request"), report.Grouped(common.Count), common.Reason))
	}
	// The count of latencies is not exact, because it includes calls that began during the warm-up.
	due := int64(math.Round(r.Load.Rate * r.Seconds))
	if min(due, r.Lock.count())-r.Locks > max(1, due/100) {
		all = append(all, fmt.Sprintf("Only %s of the %s locks that were due were completed. Lock latency includes how long the others had waited by the end.",
			report.Grouped(r.Locks), report.Grouped(due)))
	} else if r.Unfinished > 0 {
		all = append(all, fmt.Sprintf("When the run ended, %s had been waiting for more than %v. Lock latency includes that wait.", report.Count(r.Unfinished, "call"), unfinishedAfter))
	}
	for _, f := range r.Faults {
		all = append(all, fmt.Sprintf("Injected %s from %.2fs to %.2fs", faultText(f), r.secondsAt(f.Started), r.secondsAt(f.Over)))
	}
	for _, w := range r.RestartWaits {
		all = append(all, fmt.Sprintf("Node %d was in a restart wait from %.2fs to %.2fs", w.Node+1, w.From, w.To))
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
