package chaos

import (
	"fmt"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file presents a long run: all of it coarsely, and one minute in detail.

const (
	// longRun is the length from which a timeline has little more than a pixel per second.
	longRun = 10 * time.Minute
	// mostColumns is how many columns fit across an overview on a phone.
	mostColumns = 125
	// mostBands is how many faults can be shaded without hiding a chart.
	mostBands = 30
)

var violated = report.Kind{Color: report.Purple, Name: "violations"}

// IsLong reports whether the run is too long for a page to show each fault and lease.
func (r *Report) IsLong() bool { return r.Stopped >= longRun }

// FirstViolation returns the check that was violated first. It reports false if no violation has a time.
func (r *Report) FirstViolation() (first history.Result, found bool) {
	for _, one := range r.Verdict.Results {
		if at := one.Earliest.At; at > 0 && (!found || at < first.Earliest.At) {
			first, found = one, true
		}
	}
	return first, found
}

// Overview returns a coarse timeline of the whole run, with a row for each violated check above the given rows.
func (r *Report) Overview(rows []report.Row) report.Block {
	interval := report.ClockStep(r.Stopped / mostColumns)
	all := r.violationRows(interval)
	for _, row := range rows {
		row.Interval = interval.Seconds()
		all = append(all, row)
	}

	return report.Block{
		Heading: "The whole run",
		Text:    fmt.Sprintf("Each column covers %s. Its height is the share of that time spent in each state.", report.Elapsed(interval)),
		Chart:   &report.Timeline{About: "the whole run", X: r.TimeAxis(), Bands: r.Bands(), Rows: all},
	}
}

// violationRows returns a row for each check whose violations have times, with their number in each interval.
func (r *Report) violationRows(interval time.Duration) (rows []report.Row) {
	for _, one := range r.Verdict.Results {
		counts := map[time.Duration]int{}
		for at, n := range one.PerSecond {
			counts[min(at, r.Stopped).Truncate(interval)] += n // The clients take a moment to stop.
		}

		row := report.Row{Name: "✗ " + one.Name + ": " + report.Count(one.Broken, "violation"), Unmerged: true}
		for from, n := range counts {
			row.Spans = append(row.Spans,
				report.Span{From: from.Seconds(), To: (from + interval).Seconds(), Kind: violated, Title: report.Grouped(n) + " in this period"})
		}
		if row.Spans != nil {
			rows = append(rows, row)
		}
	}
	return rows
}

// overviewBands marks the first violation, and the faults if there are few.
func (r *Report) overviewBands() (bands []report.Band) {
	if len(r.History.Faults) <= mostBands {
		bands = r.faultBands()
	}
	if first, found := r.FirstViolation(); found {
		bands = append(bands, violationBand("first violation", first.Earliest.At))
	}
	return sortBands(bands)
}

// MinuteAround returns the minute of the run that is closest to being centered on a time.
func (r *Report) MinuteAround(at time.Duration) history.Span {
	until := min(max(at+30*time.Second, time.Minute), max(at, r.Stopped))
	return history.Span{From: until - time.Minute, Until: until}
}

// Detail returns a timeline and the events of a short period. It marks each second in which a check was violated.
func (r *Report) Detail(period history.Span, rows []report.Row) report.Block {
	bands := r.faultBands()
	for _, one := range r.Verdict.Results {
		for second := range one.PerSecond {
			bands = append(bands, violationBand(one.Name, max(second, one.Earliest.At)))
		}
	}

	rows = slices.Clone(rows)
	for i := range rows {
		rows[i].Interval = 0
	}

	events := slices.DeleteFunc(slices.Clone(r.Events), func(e Event) bool { return e.At < period.From || e.At > period.Until })
	return report.Block{
		Chart: &report.Timeline{About: "one minute in detail", X: report.ElapsedAxis(period.From, period.Until), Bands: sortBands(bands), Rows: rows},
		Log:   r.logOf(events),
	}
}

// Moment describes a time both within the run and by the clock, which the nodes' logs use.
func (r *Report) Moment(at time.Duration) string {
	return fmt.Sprintf("%s into the run, on %s", report.Elapsed(at.Truncate(time.Second)), r.Started.Add(at).Format("Jan 2 at 15:04:05 MST"))
}
