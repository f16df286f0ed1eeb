package bench

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Page presents the comparison: the result, one table, and a percentile chart for each scenario.
func (c *Comparison) Page() *report.Page {
	if c.repeatsOnly {
		return c.pageOfRepeats()
	}
	page := &report.Page{
		Title:    "What a quorum costs",
		Headline: append(bottleneckHeadline(c.Runs...), c.headlines()...),
		Warnings: c.warnings(),
		Lead:     append(c.describeLayouts(), c.Runs[0].describeFaults()...),
		Blocks: []report.Block{{
			Heading: "Lock latency and throughput",
			Text:    "The nodes and the clients share one machine, so they compete for its CPU and disk.",
			Table:   c.table(),
		}},
		Footer: c.notes(),
	}
	if len(c.Runs[0].RTT) > 0 {
		page.Blocks = append(page.Blocks, report.Block{
			Heading: "Nodes",
			Text:    "Each node's simulated round-trip time, and its measured response time " + c.Runs[0].circumstances() + ".",
			Table:   c.nodeTable(),
		})
	}
	for i, runs := range c.byScenario() {
		if !slices.ContainsFunc(runs, func(r *Result) bool { return r.Locks > 0 }) {
			continue
		}
		var lines []report.Line
		for _, r := range runs {
			// A run without locks keeps its empty line, so that a setup has one color in all charts.
			line := r.Lock.percentiles(r.setupName())
			if r.Locks == 0 {
				line = report.Line{Name: line.Name + " (no locks)"}
			}
			lines = append(lines, line)
		}
		block := report.Block{Heading: "Lock latency " + runs[0].circumstances(), Chart: percentileChart(lines)}
		if i == 0 {
			block.Text = percentileText
		}
		page.Blocks = append(page.Blocks, block)
	}
	return page
}

// pageOfRepeats presents the median run of the only setup, and the range of all runs.
func (c *Comparison) pageOfRepeats() *report.Page {
	r := c.Runs[0]
	page := r.Page()
	page.Warnings = append(warnIfPartial(c.Interrupted), r.repeatedWarnings()...)
	if len(r.Repeats) > 1 && r.Locks > 0 {
		low, high := r.span((*Result).p50)
		lowTail, highTail := r.span((*Result).p99)
		page.Lead = slices.Insert(page.Lead, 0, fmt.Sprintf("This is the median of %d runs, in which p50 was %s to %s, and p99 was %s to %s.",
			len(r.Repeats), short(low), short(high), short(lowTail), short(highTail)))
	}
	return page
}

// warnings lists the rows without locks before the others.
func (c *Comparison) warnings() []string {
	var down, others []string
	for _, r := range c.Runs {
		if own := labeled(r.name(), r.repeatedWarnings()); r.Locks == 0 {
			down = append(down, own...)
		} else {
			others = append(others, own...)
		}
	}
	return slices.Concat(warnIfPartial(c.Interrupted), down, others)
}

func (c *Comparison) byScenario() (groups [][]*Result) {
	for i, r := range c.Runs {
		if i == 0 || r.Scenario != c.Runs[i-1].Scenario {
			groups = append(groups, nil)
		}
		groups[len(groups)-1] = append(groups[len(groups)-1], r)
	}
	return groups
}

// headlines state the median latencies in the first scenario and after the loss of a zone. With only one
// setup, they compare the scenarios instead.
func (c *Comparison) headlines() (lines []string) {
	groups := c.byScenario()
	if first := c.Runs[0]; len(groups[0]) == 1 {
		return []string{headline("on "+first.setupName(), c.Runs, (*Result).circumstances, (*Result).condition)}
	}
	for i, runs := range groups {
		if i == 0 {
			lines = append(lines, headline(runs[0].circumstances(), runs, func(r *Result) string { return "on " + r.setupName() }, (*Result).setupName))
		} else if runs[0].Scenario == ZoneLost {
			without := func(r *Result) string { return "on " + r.setupName() + " without zone " + r.LostZone }
			lines = append(lines, headline(runs[0].circumstances(), runs, without, (*Result).setupName))
		}
	}
	return lines
}

// headline states the p50 and p99 of each run, and which differences are within the noise.
func headline(common string, runs []*Result, describe, name func(*Result) string) string {
	var medians, similar []string
	for i, r := range runs {
		median := r.Lock.text(50) + " (p99 " + r.Lock.text(99) + ")"
		if r.Locks == 0 {
			median = "no locks"
		}
		medians = append(medians, median+" "+describe(r))
		for _, other := range runs[:i] {
			if withinNoise(other, r) {
				similar = append(similar, "between "+name(other)+" and "+name(r))
			}
		}
	}
	text := fmt.Sprintf("Median lock latency %s: %s.", common, strings.Join(medians, ", "))
	switch pairs := len(runs) * (len(runs) - 1) / 2; {
	case similar == nil:
		return text
	case len(similar) == pairs && pairs > 1:
		return text + " All of these differences are within the noise."
	case len(similar) == 1:
		return text + " The difference " + similar[0] + " is within the noise."
	}
	return text + " The differences " + strings.Join(similar, ", and ") + " are within the noise."
}

// describeLayouts lists the setups that have round-trip times: "Layout A: 3 nodes in 3 zones; RTT 1ms, 2ms, 9ms".
func (c *Comparison) describeLayouts() (lines []string) {
	for _, r := range c.byScenario()[0] {
		if r.Letter != "" {
			zones := slices.Compact(slices.Sorted(slices.Values(r.Zones)))
			lines = append(lines, fmt.Sprintf("Layout %s: %s in %s; RTT %s", r.Letter, report.Count(r.NodeCount, "node"), report.Count(len(zones), "zone"), r.roundTrips()))
		} else if len(r.RTT) > 0 {
			lines = append(lines, r.setupName()+": RTT "+r.roundTrips())
		}
	}
	return lines
}

// circumstances is the condition as part of a sentence: "with one node slow".
func (r *Result) circumstances() string {
	switch r.condition() {
	case Healthy.String():
		return "with all nodes healthy"
	case ZoneLost.String():
		return "with the worst zone lost"
	}
	return "with " + r.condition()
}

// setupColumn returns the head of the column that identifies a setup, and the cell for r.
func (r *Result) setupColumn() (head, cell string) {
	if r.Letter != "" {
		return "layout", r.Letter
	}
	return "nodes", strconv.Itoa(r.NodeCount)
}

func (c *Comparison) table() *report.Table {
	base := c.base()
	head, _ := base.setupColumn()
	table := &report.Table{Head: []string{"scenario", head, "locks/s", "p50", "p50 range", "p99", "ratio"}}
	for _, r := range c.Runs {
		figures := []string{"0", "no locks", "-", "-", "-"}
		if r.Locks > 0 {
			span, ratio := "-", fmt.Sprintf("%.1fx", r.p50()/base.p50())
			if low, high := r.span((*Result).p50); len(r.Repeats) > 1 {
				span = short(low) + "-" + short(high)
			}
			if r != base && withinNoise(base, r) {
				ratio = "~"
			}
			figures = []string{
				report.Grouped(r.PerSecond) + r.deviation(func(r *Result) float64 { return r.PerSecond }),
				r.Lock.text(50), span,
				r.Lock.text(99) + r.deviation((*Result).p99),
				ratio,
			}
		}
		_, setup := r.setupColumn()
		table.Rows = append(table.Rows, append([]string{r.condition(), setup}, figures...))
	}
	return table
}

// deviation returns how far the farthest run is from r in a figure, as " ±4%". It is empty without repeats.
func (r *Result) deviation(figure func(*Result) float64) string {
	if len(r.Repeats) < 2 {
		return ""
	}
	low, high := r.span(figure)
	return fmt.Sprintf(" ±%.0f%%", 100*max(high-figure(r), figure(r)-low)/figure(r))
}

// nodeTable lists the nodes of each setup in the first scenario.
func (c *Comparison) nodeTable() *report.Table {
	first := c.Runs[0]
	head, _ := first.setupColumn()
	table := &report.Table{Head: slices.Concat([]string{head, "node"}, first.placeHead(), []string{"p50", "p99"})}
	for _, r := range c.byScenario()[0] {
		_, setup := r.setupColumn()
		for i, n := range r.Nodes {
			table.Rows = append(table.Rows, slices.Concat([]string{setup, strconv.Itoa(i + 1)}, r.place(n), []string{n.Answer.text(50), n.Answer.text(99)}))
		}
	}
	return table
}

// base returns the run to which the others are compared: the first with locks, if there is one.
func (c *Comparison) base() *Result {
	return c.Runs[max(0, slices.IndexFunc(c.Runs, func(r *Result) bool { return r.Locks > 0 }))]
}

// notes explain the table, describe the setup, and list the faults.
func (c *Comparison) notes() []string {
	var notes []string
	if base := c.base(); base.Locks > 0 {
		notes = append(notes, fmt.Sprintf("p50 and p99 are the time to acquire a lock. The ratio compares p50 with the baseline (%s).", base.name()))
	}
	notes = append(notes, c.noiseNote())
	for _, runs := range c.byScenario() {
		switch runs[0].Scenario {
		case Slow:
			notes = append(notes, fmt.Sprintf("The slow node is the first node, with %v added to each round trip.", SlowBy))
		case Dead:
			notes = append(notes, "The dead node is the first node, killed before the measurement starts.")
		case ZoneLost:
			var lost []string
			for _, r := range runs {
				lost = append(lost, r.LostZone+" in "+r.setupName())
			}
			notes = append(notes, "The worst zone is the one whose loss leaves the slowest majority, or none: "+strings.Join(lost, ", ")+
				". Its nodes are killed before the measurement starts.")
		}
	}
	first := c.Runs[0]
	notes = append(notes, first.describeLoad(first.describeWorkers())...)
	notes = append(notes, first.describeServers(report.Plural(nodeNouns[first.Kind])), first.describeMachine())
	for _, r := range c.Runs {
		notes = append(notes, labeled(r.name(), r.incidents())...)
	}
	return notes
}

func (c *Comparison) noiseNote() string {
	byRuns := func(a, b *Result) int { return cmp.Compare(len(a.runs()), len(b.runs())) }
	fewest, most := len(slices.MinFunc(c.Runs, byRuns).runs()), len(slices.MaxFunc(c.Runs, byRuns).runs())
	if most == 1 {
		return "Each row is a single run, so its noise is unknown."
	}
	count := strconv.Itoa(most)
	if fewest < most {
		count = "up to " + count
	}
	return "Each row is the median of " + count + " runs, taken in alternation. ± is the distance to the farthest run. " +
		"A difference is within the noise (~) if the ranges of p50 overlap."
}
