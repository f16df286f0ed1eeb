package audit

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Label returns the answer's outcome as people read it.
func (a Answer) Label() string {
	labels := map[history.Outcome]string{history.Fail: "FAIL", history.Unknown: "inconclusive", Inapplicable: "n/a"}
	return cmp.Or(labels[a.Outcome], string(a.Outcome))
}

// Write saves the report as JSON, and as a page that links the reports of the runs.
func (r *Report) Write(dir string) error {
	var page bytes.Buffer
	text, err := json.MarshalIndent(r, "", "  ")
	if err := errors.Join(err, r.page().Write(&page)); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(filepath.Join(dir, "report.json"), append(text, '\n'), 0o666),
		os.WriteFile(filepath.Join(dir, "index.html"), page.Bytes(), 0o666))
}

// page lists all answers, and then explains them, failures first.
func (r *Report) page() *report.Page {
	table := &report.Table{Head: []string{"question", "verdict"}, Tail: true}
	marks := map[history.Outcome]string{history.Pass: "✓ ", history.Fail: "✗ ", history.Unknown: "? ", Inapplicable: "– ", Skipped: "– "}
	var failures, others []report.Block
	for _, a := range append([]Answer{r.Baseline}, r.Answers...) {
		table.Rows, table.Links = append(table.Rows, []string{marks[a.Outcome] + a.Text, a.Label()}), append(table.Links, a.Report)
		block := report.Block{Heading: a.Label() + ": " + a.Text, Text: a.Why, Code: a.Command, Log: a.LastLines}
		if a.Outcome == history.Fail {
			block.Link = report.Link{Text: "Report of this run", URL: a.Report}
			failures = append(failures, block)
		} else if a.Why != "" {
			others = append(others, block)
		}
	}
	return &report.Page{
		Title: "redlock chaos audit", Verdict: report.Verdict{Outcome: string(r.Verdict.Outcome), Text: r.Summary},
		Blocks: slices.Concat([]report.Block{{Heading: "Questions", Table: table}}, failures, others),
		Footer: []string{"To repeat this audit: " + r.Command},
	}
}
