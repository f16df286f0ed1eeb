package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Curve shows how the number of callers affects throughput, latency and other clients. Each step is
// a separate run, on new nodes unless it uses existing ones.
type Curve struct {
	Steps       []*Result `json:"steps"` // Load.Workers is the number of callers in each process
	Interrupted bool      `json:"interrupted"`

	failed error // why the step after the last one in Steps failed
}

// RunCurve measures each number of callers in order. If a step fails or ctx is canceled, it returns the
// steps so far, or an error if there are none.
func RunCurve(ctx context.Context, cfg Config, callers []int) (*Curve, error) {
	c := &Curve{}
	progress := newProgress(len(callers), cfg.Load)
	for i, workers := range callers {
		cfg.Workers = workers
		cfg.Notify(progress.event(i, report.Count(workers, "caller")))
		result, err := Run(ctx, cfg)
		if result != nil {
			c.Steps = append(c.Steps, result)
		}
		c.Interrupted = ctx.Err() != nil
		if c.Interrupted || err != nil {
			c.failed = err
			break
		}
	}

	if len(c.Steps) == 0 {
		return nil, c.failed
	}
	return c, nil
}

// Problem returns why the curve failed, or nil.
func (c *Curve) Problem() error {
	var all []error
	for _, r := range c.Steps {
		if err := r.Problem(); err != nil {
			all = append(all, fmt.Errorf("%s: %w", r.callers(), err))
		}
	}
	if c.failed != nil && !c.Interrupted {
		all = append(all, fmt.Errorf("the next run failed: %w", c.failed))
	}
	return errors.Join(all...)
}

// Page shows the curve with charts.
func (c *Curve) Page() *report.Page {
	throughput := c.chart(countAxis, []string{"locks per second"}, func(r *Result) []float64 {
		return []float64{r.PerSecond}
	})
	latency := c.chart(latencyAxis, []string{"p50", "p99", "idle process, p50"}, func(r *Result) []float64 {
		return []float64{r.Lock.at(50), r.Lock.at(99), r.Others.Lock.at(50)}
	})
	lost := c.chart(countAxis, []string{"lost leases"}, func(r *Result) []float64 {
		return []float64{float64(r.Others.Lost)}
	})

	first, last := c.Steps[0], c.Steps[len(c.Steps)-1]
	peak := slices.MaxFunc(c.Steps, func(a, b *Result) int { return cmp.Compare(a.PerSecond, b.PerSecond) })
	page := &report.Page{
		Title:    "How locking scales with callers",
		Headline: []string{fmt.Sprintf("Throughput was highest with %s: %s", peak.callers(), peak.headline())},
		Warnings: slices.Concat(warnIfPartial(c.Interrupted), warningsOfRows(c.Steps, (*Result).callers), warnIfSaturated(c.Steps...)),
		Blocks: []report.Block{
			{Heading: "Throughput", Chart: throughput},
			{Heading: "Results", Table: c.table()},
			{Heading: "Lock latency", Chart: latency},
		},
		Footer: slices.Concat(c.notes(), first.describeLoad("up to "+last.callers()), first.describeServers(first.describeNodes())),
	}

	if last != peak {
		page.Headline = append(page.Headline, fmt.Sprintf("With %s: %s", last.callers(), last.headline()))
	}
	page.Headline = append(bottleneckHeadline(peak, last), page.Headline...)
	if slices.ContainsFunc(c.Steps, func(r *Result) bool { return r.Others.Lost > 0 }) {
		page.Blocks = append(page.Blocks, report.Block{Heading: "Lost leases", Chart: lost})
	}
	return page
}

// callers names a step: "100 callers".
func (r *Result) callers() string { return report.Count(r.Load.Workers, "caller") }

// chart plots values against the number of callers.
func (c *Curve) chart(y report.Axis, names []string, values func(*Result) []float64) *report.Chart {
	callers := func(r *Result) float64 { return float64(r.Load.Workers) }
	return &report.Chart{
		About: names[0] + " by number of callers",
		X:     report.Axis{Name: "callers", Scale: report.Log, Format: report.Grouped[float64]},
		Y:     y,
		Lines: colored(report.Lines(c.Steps, callers, names, values)),
	}
}

func (c *Curve) table() *report.Table {
	table := &report.Table{
		Head: []string{"callers", "locks/s", "p50", "p99", "max", "leases lost", "idle p50", "idle p99"},
	}
	for _, r := range c.Steps {
		table.Rows = append(table.Rows, []string{
			report.Grouped(r.Load.Workers),
			report.Grouped(r.PerSecond),
			r.Lock.text(50),
			r.Lock.text(99),
			r.Lock.text(100),
			fmt.Sprintf("%d of %d", r.Others.Lost, r.Others.Leases),
			r.Others.Lock.text(50),
			r.Others.Lock.text(99),
		})
	}
	return table
}

// notes explain the table, and list the faults.
func (c *Curve) notes() []string {
	notes := []string{
		"p50, p99 and max are the time that callers took to acquire a lock.",
		"Leases lost counts long-lived leases that the callers' process already held.",
		"Idle p50 and p99 are the time that a separate process took to lock a free key.",
	}
	for _, r := range c.Steps {
		notes = append(notes, labeled(r.callers(), r.incidents())...)
	}
	return notes
}
