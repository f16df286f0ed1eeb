package builtin

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file sums up a run in one picture: its conclusion, the nodes, and the holders of one key.

func picture(r *chaos.Report) *report.Picture {
	rows := nodeRows(r)
	var block report.Block
	if holds := clearestKey(r); len(holds) > 0 {
		byProcess := map[int][]report.Span{}
		for _, a := range holds {
			held := a.Held()
			byProcess[a.Process] = append(byProcess[a.Process], report.Span{From: held.From.Seconds(), To: held.Until.Seconds(), Kind: holding})
		}
		for _, process := range slices.Sorted(maps.Keys(byProcess)) {
			rows = append(rows, report.Row{Name: chaos.ProcessName(process), Spans: byProcess[process]})
		}
		block.Text = fmt.Sprintf("One key, locked %s times by %d processes:", report.Grouped(len(holds)), len(byProcess))
	}

	block.Chart = &report.Timeline{About: "the nodes, and the holders of one key", X: r.TimeAxis(), Bands: r.Bands(), Rows: rows}
	return &report.Picture{Title: headline(r), Blocks: []report.Block{block}, Narrow: true}
}

var (
	holding = report.Kind{Color: chaos.Held.Color, Name: "holds the lock"}
	failed  = report.Kind{Color: report.Dark, Name: "failed"}
)

// nodeRows is a simpler [chaos.Report.NodeRows], which does not say how a node failed.
func nodeRows(r *chaos.Report) []report.Row {
	rows := r.NodeRows()
	if len(rows) > 1 && len(r.Outages) == 0 {
		rows = rows[:len(rows)-1] // the majority
	}
	for _, row := range rows {
		for i, span := range row.Spans {
			if span.Kind.Color == report.Dark || span.Kind.Color == report.Red {
				row.Spans[i].Kind = failed
			}
		}
	}
	return rows
}

// headline states what the run has shown.
func headline(r *chaos.Report) string {
	checksOverlap := func(check history.Result) bool { return check.Name == "exclusion" }
	if r.Verdict.Outcome != history.Pass || !slices.ContainsFunc(r.Verdict.Results, checksOverlap) {
		return r.Conclusion
	}

	down := 0
	for _, f := range r.History.Faults {
		lockedMeanwhile := func(a history.Attempt) bool { return a.Error == "" && f.Active < a.Called && a.Returned < f.Ending }
		if f.Down && 2*len(f.Nodes) < r.History.Nodes && slices.ContainsFunc(r.History.Attempts, lockedMeanwhile) {
			down = max(down, len(f.Nodes))
		}
	}

	if down == 0 {
		return "No two holders overlapped."
	}
	return fmt.Sprintf("Locking continued with %d of %d nodes down, and no two holders overlapped.", down, r.History.Nodes)
}

// clearestKey returns the exclusive holds of the contended key that changed hands most often. It prefers
// keys whose holds are long enough to tell apart in a picture.
func clearestKey(r *chaos.Report) []history.Attempt {
	const bars = 50 // that fit across the picture
	holds := map[string][]history.Attempt{}
	total := map[string]time.Duration{}
	for _, a := range r.History.Attempts {
		isExclusive := !a.Shared && a.Limit == 0
		if held := a.Held(); isExclusive && !a.Own && held.From < held.Until {
			for _, key := range a.Keys {
				holds[key] = append(holds[key], a)
				total[key] += held.Until - held.From
			}
		}
	}
	if len(holds) == 0 {
		return nil
	}

	visible := func(key string) int {
		if total[key]/time.Duration(len(holds[key])) < r.Stopped/bars {
			return 0
		}
		return len(holds[key])
	}
	key := slices.MaxFunc(slices.Collect(maps.Keys(holds)), func(a, b string) int { return cmp.Or(visible(a)-visible(b), strings.Compare(b, a)) })
	return holds[key]
}
