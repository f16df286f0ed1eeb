// Package audit asks the standard questions about a service, with one chaos run for each.
//
// A first run without faults shows that the command works, and how long it locks. The other runs are
// fitted to that. They run one at a time, because the command may use ports or a database of its own.
package audit

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/chaos/command"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// A Question is a property of a service, and the preset that tests it.
type Question struct {
	Preset string `json:"preset"`
	Text   string `json:"question"`

	ifFails string // what to look for
}

// Questions lists what an audit asks, in order.
var Questions = []Question{
	{killMinority, "requests survive a failed node",
		"Locks were available, so look for code that needs every node."},
	{killMajority, "the command's checks pass despite an outage",
		"Look for work that proceeds on ErrNoQuorum. Lock errors are correct during an outage: if the command only reported those, make it tolerate them, or pass --skip kill-majority."},
	{isolatedHolder, "work stops when its lease is lost",
		"Look for work or a leader that ignores its context, and for an ignored error from Do."},
	{staleHolder, "storage rejects a stale holder",
		"If the work cannot be fenced, or the command asserts that holds never overlap, pass --skip stale-holder."},
}

var baseline = Question{Preset: "no-faults", Text: "the command works without faults"}

const (
	killMinority   = "kill-minority"
	killMajority   = "kill-majority"
	isolatedHolder = "isolated-holder"
	staleHolder    = "stale-holder"
)

// ForgottenUnlock names the check of the first run, for Config.Skip.
const ForgottenUnlock = "forgotten-unlock"

// These outcomes neither earn a pass nor prevent one.
const (
	Inapplicable history.Outcome = "not-applicable"
	Skipped      history.Outcome = "skipped"
)

// Answer is the result of one question.
type Answer struct {
	Question
	Outcome   history.Outcome     `json:"outcome"`
	Why       string              `json:"why,omitempty"`
	Command   string              `json:"command,omitempty"` // repeats the run, if there was one
	Report    string              `json:"report,omitempty"`  // the run's page, relative to the audit's directory
	LastLines []report.LogLine    `json:"-"`                 // of a command that failed
	Forgotten []command.Forgotten `json:"forgotten,omitempty"`
}

// Report is the result of an audit.
type Report struct {
	Verdict  history.Verdict `json:"verdict"`
	Summary  string          `json:"summary"`
	Command  string          `json:"command"`
	Baseline Answer          `json:"baseline"`
	Answers  []Answer        `json:"questions"`
}

// Config describes an audit.
type Config struct {
	// Base configures every run. Each gets its preset, and a directory of that name in Base.Dir.
	Base     chaos.Config
	Skip     []string // presets, or ForgottenUnlock
	Run      func(context.Context, chaos.Config) (*command.Report, error)
	Answered func(Answer) // receives each answer as soon as it is known
}

// Run executes an audit. It returns an error if the first run cannot start. If ctx is canceled, it reports
// the answers so far.
func Run(ctx context.Context, cfg Config) (*Report, error) {
	first, err := cfg.Run(ctx, cfg.runOf(baseline))
	if first == nil || err != nil {
		return nil, err
	}
	r := &Report{Command: cfg.Base.Command, Baseline: cfg.baselineAnswer(first), Answers: []Answer{}}
	cfg.Answered(r.Baseline)
	for _, q := range Questions {
		if !first.Tested.Succeeded || ctx.Err() != nil {
			break
		}
		answer := cfg.ask(ctx, q, first)
		if answer.Outcome == history.Unknown && ctx.Err() == nil {
			answer.Why += " If this question does not apply, pass --skip " + q.Preset + "."
		}
		r.Answers = append(r.Answers, answer)
		cfg.Answered(answer)
	}
	r.Verdict.Results = []history.Result{}
	r.Verdict.Outcome, r.Summary = r.conclude(ctx.Err() != nil)
	r.Summary += " Each run used " + first.Nodes + "."
	return r, nil
}

func (cfg Config) runOf(q Question) chaos.Config {
	run := cfg.Base
	run.Preset, _ = chaos.Find(q.Preset) // always exists
	run.Dir = filepath.Join(run.Dir, q.Preset)
	if q.Preset != isolatedHolder && q.Preset != staleHolder {
		run.Keys = nil
	}
	return run
}

func (cfg Config) baselineAnswer(r *command.Report) Answer {
	a := answerOf(baseline, r)
	switch t := r.Tested; {
	case t.Succeeded && len(t.Forgotten) > 0 && !slices.Contains(cfg.Skip, ForgottenUnlock):
		a.Why = fmt.Sprintf("%s If that is intended, pass --skip %s.", t.Forgotten[0], ForgottenUnlock)
	case t.Succeeded:
		a.Outcome, a.Why, a.Command = history.Pass, "", ""
	}
	return a
}

func answerOf(q Question, r *command.Report) Answer {
	a := Answer{Question: q, Outcome: r.Verdict.Outcome, Why: r.Tested.Conclusion, Command: r.Command,
		Report: q.Preset + "/index.html", LastLines: r.Tested.LastLines(), Forgotten: r.Tested.Forgotten}
	injected := slices.ContainsFunc(r.Faults, func(f chaos.FaultCount) bool { return f.Times > 0 })
	switch {
	case r.Tested.Inapplicable:
		a.Outcome = Inapplicable
	case a.Outcome == history.Fail && injected:
		a.Why += " " + q.ifFails
	case a.Outcome == history.Fail && q != baseline:
		a.Outcome = history.Unknown
		a.Why += " It succeeded the first time, so it may be flaky, or depend on data from an earlier run."
	}
	return a
}

// ask answers a question, given the run without faults.
func (cfg Config) ask(ctx context.Context, q Question, first *command.Report) Answer {
	run := cfg.runOf(q)
	singleNode := run.Nodes.Layout == testbed.Sentinel || run.Nodes.Layout == testbed.Independent && run.Nodes.Nodes == 1
	// A cut matters only to work that outlasts its lease. A service may choose a TTL below the nodes' limit.
	long, possiblyLong := heldFor(first, first.MaxTTL), heldFor(first, shortestTTL)
	switch {
	case slices.Contains(cfg.Skip, q.Preset):
		return Answer{Question: q, Outcome: Skipped}
	case q.Preset == killMinority && singleNode:
		return Answer{Question: q, Outcome: Inapplicable, Why: "A single server or Sentinel group has no minority to lose."}
	case q.Preset == isolatedHolder && len(possiblyLong) == 0:
		return Answer{Question: q, Outcome: Inapplicable, Why: shortWork(first)}
	case q.Preset == isolatedHolder && len(run.Keys) == 0 && len(long) < len(first.Tested.Keys):
		run.Keys = long
	}
	if q.Preset != staleHolder {
		run.FirstFault = cmp.Or(run.FirstFault, firstFault(first.Tested))
	}
	r, err := cfg.Run(ctx, run)
	if r == nil {
		return Answer{Question: q, Outcome: history.Unknown, Why: fmt.Sprintf("The run could not start: %v.", err)}
	}
	a := answerOf(q, r)
	if q.Preset == isolatedHolder && len(long) == 0 && a.Outcome == history.Unknown && r.Tested.Succeeded {
		a.Outcome, a.Why = Inapplicable, shortWork(first)
	}
	// The run without faults must be short too, or else the kill itself has stopped the command.
	if q.Preset == killMinority && a.Outcome == history.Unknown && r.Tested.Succeeded && max(lockedFor(first.Tested), lockedFor(r.Tested)) < killTime {
		a.Outcome, a.Why = Inapplicable, "The command finished locking before the nodes were down. To test this, make it lock for a few seconds."
	}
	if err != nil {
		a.Why += fmt.Sprintf(" The run did not end cleanly: %v.", err)
		if a.Outcome != history.Fail {
			a.Outcome = history.Unknown
		}
	}
	return a
}

// killTime is how long it may take to kill nodes.
const killTime = time.Second

// lockedFor returns the time from a command's first lock until it stopped locking.
func lockedFor(t *command.Tested) time.Duration {
	return t.Locking[len(t.Locking)-1].Until - t.FirstLock
}

// shortestTTL is less than any TTL that a service is likely to use.
const shortestTTL = 500 * time.Millisecond

// heldFor returns the kinds of keys that were held for at least d.
func heldFor(r *command.Report, d time.Duration) (patterns []string) {
	for _, k := range r.Tested.Keys {
		if k.Longest >= d {
			patterns = append(patterns, k.Pattern)
		}
	}
	return patterns
}

func shortWork(r *command.Report) string {
	var longest time.Duration
	for _, k := range r.Tested.Keys {
		longest = max(longest, k.Longest)
	}
	return fmt.Sprintf("The longest hold took %s, so the work ends before its lease can expire. To test this, make the work take %v.",
		report.Short(longest), 2*r.MaxTTL)
}

// firstFault returns when faults must begin to hit a short command, or 0 if the default will do. It leaves
// room for a run that is several times faster than the first.
func firstFault(t *command.Tested) time.Duration {
	early := lockedFor(t) / 8
	if early >= command.DefaultFirstFault {
		return 0
	}
	return max(time.Millisecond, early.Truncate(time.Millisecond))
}

// conclude returns the outcome of the whole audit, and explains it.
func (r *Report) conclude(interrupted bool) (history.Outcome, string) {
	presets := map[history.Outcome][]string{}
	for _, a := range r.Answers {
		presets[a.Outcome] = append(presets[a.Outcome], a.Preset)
	}
	text := fmt.Sprintf("The command passed %d of %d questions.", len(presets[history.Pass]), len(Questions))
	if untested := slices.Concat(presets[history.Unknown], presets[Inapplicable], presets[Skipped]); len(untested) > 0 {
		text += " Not tested: " + strings.Join(untested, ", ") + "."
	}
	if slices.Contains(presets[history.Pass], killMajority) {
		text += " " + command.UnlockedWork
	}
	// An Unlock is often forgotten only on an error path. A fault can also prolong a hold, so this is a warning.
	if i := slices.IndexFunc(r.Answers, func(a Answer) bool { return len(a.Forgotten) > 0 }); i >= 0 && len(r.Baseline.Forgotten) == 0 {
		text += fmt.Sprintf(" %s That happened under %s.", r.Answers[i].Forgotten[0], r.Answers[i].Preset)
	}
	switch failed := presets[history.Fail]; {
	case r.Baseline.Outcome == history.Fail:
		return history.Fail, "The command fails without faults, so the audit stopped."
	case len(failed) > 0:
		return history.Fail, "The command failed under " + strings.Join(failed, ", ") + ". " + command.Basis
	case interrupted:
		return history.Unknown, "The audit was interrupted."
	case len(r.Answers) == 0:
		return history.Unknown, "The command did not lock and succeed without faults, so the audit stopped."
	case r.Baseline.Outcome != history.Pass:
		return history.Unknown, r.Baseline.Why + " " + text
	case len(presets[history.Unknown]) > 0 || len(presets[history.Pass]) == 0:
		return history.Unknown, text
	}
	return history.Pass, text + " " + command.Basis
}
