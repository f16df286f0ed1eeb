package main

import (
	"encoding/json"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/chaos/command"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file prints the events and the verdict of a chaos run.

// A runPrinter prints a single run.
type runPrinter struct {
	stdout, stderr io.Writer
	json           bool
	show           func(chaos.Event)
	printed        history.Outcome // of the verdict, once it has been printed
}

func newRunPrinter(stdout, stderr io.Writer, asJSON bool) *runPrinter {
	p := &runPrinter{stdout: stdout, stderr: stderr, json: asJSON, show: plainEvents(lossy(stderr))}
	if asJSON {
		p.show = jsonEvents(lossy(stdout))
	}
	return p
}

// event prints an event, or passes on the command's output.
func (p *runPrinter) event(e chaos.Event) {
	switch {
	case e.Attempt != nil: // only in the report
	case e.Output == nil || p.json:
		p.show(e)
	case command.IsLibraryLog(e.Output.Text): // only in the report
	case e.Output.Stream == "stdout":
		fmt.Fprint(lossy(p.stdout), e.Output.Text)
	default:
		fmt.Fprint(lossy(p.stderr), e.Output.Text)
	}
}

// verdict prints the verdict. It must remain the last JSON object, so later events go to stderr.
func (p *runPrinter) verdict(r *command.Report) {
	p.printed = r.Verdict.Outcome
	p.show = plainEvents(lossy(p.stderr))
	if p.json {
		printVerdict(p.stdout, &r.Report, r.Tested)
	} else {
		fmt.Fprint(p.stdout, r.CostText(), r.KeysText(), verdictText(&r.Report, paletteFor(p.stdout)))
	}
}

// finish prints what remains to be said about a run that returned err, and maps it to an exit code. It prints
// the verdict again if a problem with the disk has overruled a pass.
func (p *runPrinter) finish(r *command.Report, dir string, err error) error {
	if p.printed != r.Verdict.Outcome {
		p.verdict(r)
	}
	if !p.json {
		fmt.Fprintf(p.stdout, "report  %s\n%s", filepath.Join(dir, "index.html"), rerunText(r.Command))
	}
	return verdictEnding(r.Verdict, err)
}

// plainEvents shows events as lines, and every five seconds how the clients are doing.
func plainEvents(w io.Writer) func(chaos.Event) {
	next := time.Duration(0)
	return func(e chaos.Event) {
		text := e.Text
		if e.Sample != nil && e.At >= next {
			text = sampleText(e.Sample)
			next = e.At + 5*time.Second
		}
		if text != "" {
			fmt.Fprint(w, entry(fmt.Sprintf("redlock: chaos: %6.2fs", e.At.Seconds()), plain, text))
		}
	}
}

func sampleText(s *chaos.Sample) string {
	text := report.Grouped(int(float64(s.Leases)/s.Length.Seconds())) + " leases/s"
	if s.P50 > 0 {
		text += fmt.Sprintf(", p50 %s, p99 %s", report.Short(s.P50), report.Short(s.P99))
	}
	if s.Failed > 0 {
		text += fmt.Sprintf(", failed calls: %d", s.Failed)
	}
	return text
}

// jsonEvents prints events as objects, one in a line.
func jsonEvents(w io.Writer) func(chaos.Event) {
	enc := json.NewEncoder(w)
	return func(e chaos.Event) { _ = enc.Encode(e) }
}

// printVerdict prints the last object.
func printVerdict(w io.Writer, r *chaos.Report, tested *command.Tested) {
	_ = json.NewEncoder(w).Encode(struct {
		Verdict       history.Verdict    `json:"verdict"`
		Command       string             `json:"command"`
		Nodes         string             `json:"nodes"`
		Costs         []history.Cost     `json:"costs,omitempty"`
		TTL           time.Duration      `json:"ttl"`
		MaxTTL        time.Duration      `json:"max_ttl"`
		LongestOutage time.Duration      `json:"longest_outage"`
		Tested        *command.Tested    `json:"tested,omitempty"`
		Faults        []chaos.FaultCount `json:"faults"`
		Summary       string             `json:"summary"`
	}{r.Verdict, r.Command, r.Nodes, r.Costs, r.TTL, r.MaxTTL, r.LongestOutage, tested, r.Faults, r.Summary()})
}

// verdictText returns a line for each guarantee, followed by the verdict.
func verdictText(run *chaos.Report, paint palette) (text string) {
	v := run.Verdict
	signs := map[history.Outcome]string{history.Pass: paint.good("ok  "), history.Fail: paint.bad("FAIL"), history.Unknown: "?   "}
	if len(v.Results) > 0 {
		text = paint.faint(fmt.Sprintf("        %-60s %10s", "guarantee", "samples")) + "\n"
	}
	for _, r := range v.Results {
		text += fmt.Sprintf("  %s  %-60s %s\n", signs[r.Outcome], r.Promise, paint.faint(fmt.Sprintf("%10s", report.Grouped(r.Samples))))
		shown := r.Problems[:min(3, len(r.Problems))]
		for _, p := range shown {
			text += entry("      ", plain, p.Text)
		}
		if more := r.Broken - len(shown); more > 0 {
			text += entry("      ", plain, "and "+report.Grouped(more)+" more")
		}
	}

	for _, why := range v.Why {
		text += entry("  ?   ", plain, why)
	}
	return text + outcomeText(v.Outcome, run.Summary(), paint)
}

func outcomeText(outcome history.Outcome, summary string, paint palette) string {
	switch outcome {
	case history.Pass:
		return entry("pass", paint.good, summary)
	case history.Fail:
		return entry("FAIL", paint.bad, summary)
	}
	return entry("inconclusive", paint.bold, summary)
}
