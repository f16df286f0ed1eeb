package audit

import (
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/history"
)

// This file combines the answers into the verdict of an audit.

// conclude returns the outcome of the whole audit, and explains it.
func (r *Report) conclude(interrupted bool) (history.Outcome, string) {
	switch {
	case r.Baseline.Outcome == history.Fail:
		return history.Fail, strings.TrimSpace(r.Baseline.finding + " The command fails without faults, so the audit stopped.")
	case r.count(history.Fail) > 0:
		return history.Fail, r.failureText()
	case interrupted:
		return history.Unknown, "The audit was interrupted."
	case len(r.Answers) == 0:
		return history.Unknown, "The command did not lock and succeed without faults, so the audit stopped."
	case r.Baseline.Outcome != history.Pass:
		return history.Unknown, r.Baseline.Why + " " + r.coverageText()
	case r.count(history.Unknown) > 0 || r.count(history.Pass) == 0:
		return history.Unknown, r.coverageText()
	}
	return history.Pass, r.coverageText()
}

// count returns how many questions had the given outcome.
func (r *Report) count(outcome history.Outcome) (n int) {
	for _, a := range r.Answers {
		if a.Outcome == outcome {
			n++
		}
	}
	return n
}

func (a Answer) wasTested() bool { return a.Outcome == history.Pass || a.Outcome == history.Fail }

// failureText names the bugs, and the presets under which the audit failed.
func (r *Report) failureText() string {
	var sentences, failed []string
	for _, a := range r.Answers {
		if a.wasTested() && a.finding != "" && !slices.Contains(sentences, a.finding) {
			sentences = append(sentences, a.finding)
		}
		if a.Outcome == history.Fail && !a.borrowed {
			failed = append(failed, a.Preset)
		}
	}

	if len(failed) > 0 {
		sentences = append(sentences, "The audit failed under "+strings.Join(failed, ", ")+".")
	}
	return strings.Join(sentences, " ")
}

// coverageText says which runs the command passed, and why the other questions have no answer.
func (r *Report) coverageText() string {
	var passed, inconclusive, bySetup, untested []string
	for _, a := range r.Answers {
		switch {
		case a.Outcome == history.Pass:
			passed = append(passed, a.Preset)
		case a.Outcome == history.Unknown:
			inconclusive = append(inconclusive, a.Preset)
		case a.bySetup:
			bySetup = append(bySetup, a.Preset)
		case !a.wasTested():
			untested = append(untested, a.Preset)
		}
	}

	var sentences []string
	list := func(lead string, presets []string) {
		if len(presets) > 0 {
			sentences = append(sentences, lead+" "+strings.Join(presets, ", ")+".")
		}
	}

	if len(passed)+len(inconclusive) == 0 {
		sentences = append(sentences, "No run with faults was conclusive.")
	}
	list("The audit has no answer for", inconclusive)
	list("The command passed under", passed)
	list("Not tested:", untested)
	list("Not applicable to this setup:", bySetup)
	return strings.Join(sentences, " ")
}
