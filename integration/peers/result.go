package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// result is a workload and its measurements.
type result struct {
	workload
	measured
}

// measured is the part of a result that -save keeps.
type measured struct {
	Clients  []client // the clients that were measured
	Rounds   int
	Length   time.Duration // duration of each run
	Rough    bool          // measured with fewer or shorter runs than the default
	Day      string
	Revision string // the commit that was measured; see revision
	Machine  string
	Disk     string `json:",omitempty"` // see diskTime
	Took     time.Duration
	Figures  map[string][]benchrun.Figures // by client, then by round; empty for a failed run
	Failures []string                      // errors of the failed runs
}

// failureCounts are the figures that count failures. A median would hide a rare one.
var failureCounts = []string{"failed %", "lost", "two owners", "idle: begun"}

// Of returns a cell of a table, or a dash. A column is one of these:
//
//   - the name of a figure: its median, or its worst value if it counts failures;
//   - "FIGURE ÷ CLIENT": see [result.Ratio];
//   - "÷ CLIENT": the same for locks/s.
func (r result) Of(client, column string) string {
	name, worst := strings.CutPrefix(column, "worst ")
	values := r.values(client, name)
	if len(values) > 0 && name == "recovery s" {
		if worst {
			return recovery(slices.Max(values))
		}
		return recovery(median(values))
	}
	if len(values) > 0 && slices.Contains(failureCounts, column) {
		return count(slices.Max(values))
	}
	if len(values) > 0 && name == "first trips" { // a whole number
		return fmt.Sprint(median(values))
	}
	if len(values) > 0 {
		return digits(median(values))
	}
	if name, base, ok := strings.Cut(column, "÷ "); ok {
		return r.Ratio(client, cmp.Or(strings.TrimSpace(name), "locks/s"), base)
	}
	return "–"
}

// Median returns the median of a client's figure, or 0 if it was not measured.
func (r result) Median(client, name string) float64 { return median(r.values(client, name)) }

// Range formats the median, minimum and maximum of a client's figure.
func (r result) Range(client, name string) string { return withRange(r.values(client, name)) }

// Ratio divides a client's figure by the base client's figure from the same round, and formats the
// median, minimum and maximum of the ratios. The base "before" means the same client built with the
// base version.
func (r result) Ratio(client, name, base string) string {
	if " "+base == before {
		base = client + before
	}
	if r.Median(base, name) == 0 {
		return "–"
	}
	return withRange(quotients(r.Figures[client], r.Figures[base], name))
}

// Growth divides the median of a figure by its median in another workload. Unlike in Ratio, the two
// were not measured side by side.
func (r result) Growth(other result, client, name string) string {
	if r.Median(client, name) == 0 || other.Median(client, name) == 0 {
		return "–"
	}
	return digits(r.Median(client, name) / other.Median(client, name))
}

// Runs describes the number of runs per client and their duration.
func (r result) Runs() string {
	text := report.Count(r.Rounds, "run")
	if (r.Kind == benchrun.Load || r.Kind == benchrun.Fleet) && r.Rounds > 0 {
		text += " of " + fmt.Sprint(r.Length.Seconds(), " s")
	}
	return text
}

// values returns a figure's value from each of a client's runs that measured it.
func (r result) values(client, name string) []float64 {
	var values []float64
	for _, f := range r.Figures[client] {
		if value, ok := f[name]; ok {
			values = append(values, value)
		}
	}
	return values
}

// quotients divides a figure in runs by the same figure in base, for each round in which both measured
// it.
func quotients(runs, base []benchrun.Figures, name string) []float64 {
	var values []float64
	for round := range min(len(runs), len(base)) {
		if value, ok := runs[round][name]; ok && base[round][name] > 0 {
			values = append(values, value/base[round][name])
		}
	}
	return values
}

// median returns 0 if there are no values.
func median(values []float64) float64 {
	if len(values) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// withRange formats the median, minimum and maximum of values, or returns a dash if there are none.
func withRange(values []float64) string {
	switch len(values) {
	case 0:
		return "–"
	case 1:
		return digits(values[0])
	}
	return fmt.Sprintf("%s (%s–%s)", digits(median(values)), digits(slices.Min(values)), digits(slices.Max(values)))
}

// recovery formats a recovery time in seconds.
func recovery(seconds float64) string {
	if limit := benchrun.RecoveryLimit.Seconds(); seconds > limit {
		return fmt.Sprint("over ", limit)
	}
	return fmt.Sprint(seconds)
}

// count formats a number or percentage of failures. It never rounds down to 0.
func count(v float64) string {
	if v >= 10 {
		return strconv.FormatFloat(v, 'f', 0, 64)
	}
	return strconv.FormatFloat(v, 'g', 2, 64)
}

// rounded formats an estimate with two significant digits.
func rounded(v float64) string {
	if v <= 0 {
		return "–"
	}
	unit := math.Pow(10, math.Floor(math.Log10(v))-1)
	return report.Grouped(math.Round(v/unit) * unit)
}

// digits formats v with two decimals below 10, one decimal below 100, and none otherwise.
func digits(v float64) string {
	switch {
	case v == 0:
		return "0"
	case v >= 100:
		return report.Grouped(v)
	case v >= 10:
		return strconv.FormatFloat(v, 'f', 1, 64)
	}
	return strconv.FormatFloat(v, 'f', 2, 64)
}
