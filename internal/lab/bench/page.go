package bench

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// Axes shared by several charts.
var (
	countAxis   = report.Axis{Format: report.Grouped[float64]}
	latencyAxis = report.Axis{Scale: report.Log, Format: short}
)

const percentileText = "Both axes are logarithmic. A line stops early if there were too few calls to measure its tail."

const responseText = "Each node's p50 and p99 include the client's queue, where a request can wait for another round trip."

// lineColors gives each figure a color that no other figure on the same page has. Blue and orange are left
// for the percentile chart.
var lineColors = map[string]report.Color{
	"p50": report.Green, "p99": report.Purple, "locks per second": report.Dark,
	"memory": report.Sky, "idle process, p50": report.Blue, "lost leases": report.Red,
}

func colored(lines []report.Line) []report.Line {
	for i := range lines {
		lines[i].Color = lineColors[lines[i].Name]
	}
	return lines
}

// Page presents the result. It omits the sections that would say nothing about this run.
func (r *Result) Page() *report.Page {
	page := &report.Page{
		Title:    "Lock latency and throughput",
		Headline: append(bottleneckHeadline(r), r.headline()),
		Warnings: slices.Concat(warnIfPartial(r.Interrupted), r.repeatedWarnings(), warnIfSaturated(r)),
		Footer:   slices.Concat(r.notes(), r.describeLoad(r.describeWorkers()), r.describeServers(r.describeNodes())),
	}

	if r.lockedThroughFaults() {
		page.Headline = append(page.Headline, "Locking continued during "+r.faultNames()+".")
	} else {
		page.Lead = r.describeFaults()
	}
	if r.Locks > 0 {
		page.Blocks = r.charts()
	}
	page.Blocks = append(page.Blocks, report.Block{Heading: "Responses of each node", Text: responseText, Table: r.nodeTable()})
	return page
}

func (r *Result) headline() string {
	if r.Locks == 0 {
		return "No lock succeeded."
	}

	rate := report.Grouped(r.PerSecond)
	if r.PerSecond < 10 {
		rate = fmt.Sprintf("%.2g", r.PerSecond)
	}
	text := fmt.Sprintf("p50 %s, p99 %s at %s locks/s", r.Lock.text(50), r.Lock.text(99), rate)
	if len(r.RTT) > 0 {
		text += " with a simulated RTT of " + r.roundTrips()
	}
	return text
}

// lockedThroughFaults reports whether the run had faults, and shows that none of them stopped the locking:
// every interval had locks, and no call took even half as long as a fault.
func (r *Result) lockedThroughFaults() bool {
	if r.Faults == nil || len(r.warnings()) > 0 {
		return false
	}

	slowest := max(r.Lock.at(100), r.Unlock.at(100))
	mayHaveBlocked := func(f testbed.Injection) bool { return 2*slowest >= milliseconds(f.Over.Sub(f.Started)) }
	isIdle := func(p Point) bool { return p.PerSecond == 0 }
	return !slices.ContainsFunc(r.Faults, mayHaveBlocked) && !slices.ContainsFunc(r.Series, isIdle)
}

func (r *Result) charts() []report.Block {
	var blocks []report.Block
	if len(r.Faults)+len(r.RestartWaits)+len(r.warnings()) > 0 {
		blocks = append(blocks, report.Block{Heading: "Throughput over time", Chart: r.throughputChart()})
	}

	percentiles := percentileChart([]report.Line{r.Lock.percentiles("lock"), r.Unlock.percentiles("unlock")})
	blocks = append(blocks,
		report.Block{Heading: "Lock latency over time", Chart: r.latencyChart()},
		report.Block{Heading: "Latency by percentile", Text: percentileText, Chart: percentiles},
		report.Block{Heading: "Latency", Table: r.latencyTable()},
	)

	hasDoubled := func(p Point) bool { return p.Memory > 2*r.Series[0].Memory }
	if slices.ContainsFunc(r.Series, hasDoubled) {
		blocks = append(blocks, report.Block{Heading: "Total memory of the client processes", Chart: r.memoryChart()})
	}
	return blocks
}

func (r *Result) describeWorkers() string {
	if r.Load.OnDemand {
		return "as many workers as needed"
	}
	return report.Count(r.Load.Workers, "worker")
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
	return report.Count(len(r.Nodes), r.Kind.Noun())
}

// describeServers says which Redis the nodes ran, and on which machine the clients ran.
func (r *Result) describeServers(nodes string) []string {
	machine := "Machine: " + r.Machine + ", " + r.Started.Format(time.DateTime)
	if r.sharesMachine() {
		machine += "; the clients and the nodes share this machine's CPUs"
	}
	return []string{"Nodes: " + nodes + " (" + r.serverDetails() + ")", machine}
}

// serverDetails returns the nodes' version, and how they wrote to disk.
func (r *Result) serverDetails() string {
	if r.Kind == testbed.Embedded {
		return "slower than real Redis; no persistence"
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
	return details
}

func (r *Result) latencyTable() *report.Table {
	row := func(name string, l Latency) []string {
		tail := "-"
		if l.count() >= 1000 {
			tail = l.text(99.9)
		}
		return []string{name, l.text(50), l.text(99), tail, l.text(100)}
	}
	return withoutEmptyColumns(&report.Table{
		Head: []string{"", "p50", "p99", "p99.9", "max"},
		Rows: [][]string{row("lock", r.Lock), row("unlock", r.Unlock)},
	})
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
	return withoutEmptyColumns(table)
}

// withoutEmptyColumns removes the columns of a table in which no cell has a value other than zero.
func withoutEmptyColumns(table *report.Table) *report.Table {
	for i := len(table.Head) - 1; i > 0; i-- {
		if slices.ContainsFunc(table.Rows, func(row []string) bool { return row[i] != "" && row[i] != "-" && row[i] != "0" }) {
			continue
		}
		table.Tail = table.Tail && i < len(table.Head)-1
		table.Head = slices.Delete(table.Head, i, i+1)
		for j, row := range table.Rows {
			table.Rows[j] = slices.Delete(row, i, i+1)
		}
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
		Lines: colored(report.Lines(r.Series, func(p Point) float64 { return p.At }, names, values)),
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
		note("Lock latency includes the time spent waiting for another holder.")
		note("%.0f%% of locks were handed off between workers in the same process.", 100*float64(r.Handoffs)/float64(r.Locks))
		note("On average, a lock needed %.2f rounds of requests to the nodes.", float64(r.Rounds)/float64(r.Locks))
		switch {
		case r.Load.Rate > 0: // The schedule decides which worker locks.
		case r.Fewest == r.Most:
			note("Each worker acquired %s.", report.Count(r.Most, "lock"))
		default:
			note("Each worker acquired between %s and %s locks.", report.Grouped(r.Fewest), report.Grouped(r.Most))
		}
	}

	notes = append(notes, noteIfFewLocks(r)...)
	if r.Load.OnDemand {
		note("Bench used %s, and allows %s per process.", report.Count(r.WorkersUsed, "worker"), report.Grouped(r.Load.Workers))
	}
	return append(notes, r.incidents()...)
}

// noteIfFewLocks returns a note if any of the runs has too few locks for a 99th percentile.
func noteIfFewLocks(runs ...*Result) []string {
	if slices.ContainsFunc(runs, func(r *Result) bool { return r.Locks > 0 && r.Lock.count() < 100 }) {
		return []string{"In a run with fewer than 100 locks, p99 is simply the slowest lock."}
	}
	return nil
}

func (r *Result) describeFaults() []string {
	if r.Faults == nil {
		return nil
	}
	return []string{"Faults: " + r.faultNames()}
}

// faultNames names each injected fault once.
func (r *Result) faultNames() string {
	var names []string
	for _, f := range r.Faults {
		names = append(names, f.Fault.String())
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), ", ")
}

// incidents lists the faults, the requests that failed during such a run, and the restart waits.
func (r *Result) incidents() (all []string) {
	if text := r.describeFailures(); text != "" && len(r.Faults) > 0 {
		all = append(all, text)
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
	noun := english.PluralWord(len(nodes), "node", "")
	return fmt.Sprintf("%s on %s %s", f.Fault, noun, strings.Join(nodes, ", "))
}
