package builtin

import (
	"cmp"
	"maps"
	"slices"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file presents a long run, beginning with what went wrong and when.

func longBlocks(r *chaos.Report) (blocks []report.Block) {
	first, hasViolation := r.FirstViolation()
	if r.Verdict.Outcome == history.Fail {
		block := report.Block{Heading: "What went wrong", Failed: true, Table: violationTotals(r)}
		if hasViolation {
			block.Text = "The first violation occurred " + r.Moment(first.Earliest.At) + "."
		}
		blocks = append(blocks, block)
	}

	nodes := r.NodeRows()
	if len(nodes) > 0 || hasViolation {
		blocks = append(blocks, r.Overview(nodes))
	}
	if hasViolation {
		minute := r.MinuteAround(first.Earliest.At)
		keys, note := holders(r, minute)
		detail := r.Detail(minute, slices.Concat(nodes, keys))
		detail.Heading = "The minute around the first violation"
		detail.Text = "A red line marks each second with a violation. A key's bars last as long as its clients considered their leases valid." + note
		blocks = append(blocks, detail)
	}

	events := report.Block{Heading: "Events", Text: r.LogNote(), Log: r.Log()}
	for i := range events.Log {
		events.Log[i].Fold = "of events"
	}
	return slices.Concat(blocks, tables(r), []report.Block{latencyBlock(r), leasesBlock(r), events})
}

// violationTotals returns a row for each check that failed.
func violationTotals(r *chaos.Report) *report.Table {
	table := &report.Table{Head: []string{"check", "violations", "first", "last", "first violation"}, Tail: true}
	for _, one := range r.Verdict.Results {
		if one.Broken == 0 {
			continue
		}

		first, last := "–", "–" // Some checks see only the state after the run.
		if seconds := slices.Sorted(maps.Keys(one.PerSecond)); len(seconds) > 0 {
			first, last = report.Elapsed(seconds[0]), report.Elapsed(seconds[len(seconds)-1])
		}
		text := history.WithElapsedTimes(cmp.Or(one.Earliest, one.Problems[0]).Text)
		table.Rows = append(table.Rows, []string{one.Name, report.Grouped(one.Broken), first, last, text})
	}
	return table
}
