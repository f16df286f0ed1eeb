package bench

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file decides what is alarming about a run: anything that its p50, p99 and rate would hide or
// misrepresent.

const interruptedNote = "The benchmark was interrupted, so these results are partial."

func warnIfPartial(interrupted bool) []string {
	if interrupted {
		return []string{interruptedNote}
	}
	return nil
}

// warnings returns the most important warning first.
func (r *Result) warnings() []string {
	if r.lacksQuorum() {
		return nil // Getting no lock is the expected result.
	}

	all := []string{r.describeStall(), cmp.Or(r.describeBusyKeys(), r.describeLateness()), r.describeShortfall()}
	if r.Others.Lost > 0 {
		all = append(all, fmt.Sprintf("Lost %d of %d long-lived leases.", r.Others.Lost, r.Others.Leases))
	}
	for _, text := range slices.Sorted(maps.Keys(r.Errors)) {
		all = append(all, fmt.Sprintf("%s failed: %s", report.Count(r.Errors[text], "call"), text))
	}
	if !r.expectsFailures() && r.Locks > 0 { // Without locks, Problem gives the reasons.
		all = append(all, r.describeFailures(), r.describeTimeouts())
	}
	for _, f := range r.missed {
		all = append(all, fmt.Sprintf("The fault %s was not injected.", f))
	}
	return slices.DeleteFunc(all, func(text string) bool { return text == "" })
}

// describeStall reports the longest time without a lock, unless the load explains it. Without a rate, an
// outage delays only one lock per worker, so it need not affect p99.
func (r *Result) describeStall() string {
	var current, longest time.Duration
	for _, p := range r.Series {
		current += r.Load.interval()
		if p.PerSecond > 0 {
			current = 0
		}
		longest = max(longest, current)
	}

	usual := r.Load.Hold.Seconds() + 2*r.roundTripSeconds()
	if r.Load.Rate > 0 {
		usual = max(usual, 1/r.Load.Rate)
	}
	if r.Locks == 0 || longest.Seconds() < max(0.5, 2*usual) {
		return ""
	}
	return "Locking stopped for " + report.Short(longest) + "."
}

// roundTripSeconds estimates the round trip to a majority from the fastest release, which never waits for
// another holder.
func (r *Result) roundTripSeconds() float64 { return r.Unlock.at(0) / 1000 }

// lateShare returns the fraction of the locks that bench itself delayed.
func (r *Result) lateShare() float64 { return float64(r.Late) / float64(max(1, r.Lock.count())) }

// isBottleneck reports whether the latency says more about bench than about the nodes. That is not the case
// if an outage or a queue for the keys is what kept the workers busy.
func (r *Result) isBottleneck() bool {
	return r.Locks > 0 && r.lateShare() > 0.25 && r.describeStall() == "" && r.describeBusyKeys() == ""
}

// describeBusyKeys reports if the holds alone rule out the rate, however many workers there are.
func (r *Result) describeBusyKeys() string {
	kind, holders, _ := r.Load.Keys.Parse()
	if !slices.Contains([]string{"one", "any", "slots"}, kind) || r.Load.Rate*r.Load.Hold.Seconds() <= float64(holders) {
		return ""
	}
	return fmt.Sprintf("With %s at a time for %v each, this rate is impossible, so the latency grows with the length of the run. Lower --rate or --hold, or use more --keys.",
		report.Count(holders, "holder"), r.Load.Hold)
}

// describeLateness reports if bench delayed enough locks to affect p99.
func (r *Result) describeLateness() string {
	if r.lateShare() <= 0.01 || r.Locks == 0 {
		return ""
	}

	var cause, fix string
	switch {
	case !r.OutOfWorkers:
		cause = "it was short of CPU time"
		fix = "Lower --rate, or use an idle machine."
	case r.Load.OnDemand:
		cause = "it reached its limit of " + report.Count(r.Load.Workers, "worker")
		fix = "Lower --rate or, if the nodes and keys can sustain it, raise --processes or --workers."
	default:
		cause = "it ran out of workers"
		fix = "Raise or omit --workers."
	}
	return fmt.Sprintf("Bench started %.0f%% of the locks late because %s, and their latency includes that delay. %s", 100*r.lateShare(), cause, fix)
}

// describeShortfall reports the locks that were overdue at the end.
func (r *Result) describeShortfall() string {
	due := math.Round(r.Load.Rate * r.Seconds)
	// Distant nodes reply in batches, and the end of the run can fall just before one.
	tolerance := max(1, due/100, 2*r.Load.Rate*r.roundTripSeconds())
	switch {
	case due-float64(r.Locks) > tolerance:
		return fmt.Sprintf("Only %s of the %s locks that were due were completed.", report.Grouped(r.Locks), report.Grouped(due))
	case r.Unfinished > 0:
		return fmt.Sprintf("When the run ended, %s had been waiting for more than %v, so the true latency may be higher.",
			report.Count(r.Unfinished, "call"), unfinishedAfter)
	}
	return ""
}

// expectsFailures reports whether bench itself disrupted a node.
func (r *Result) expectsFailures() bool { return len(r.Faults) > 0 || r.killed > 0 }

func (r *Result) describeFailures() string {
	var failed int64
	for _, n := range r.Nodes {
		failed += n.Failed
	}
	if failed == 0 {
		return ""
	}
	return fmt.Sprintf("%s to the nodes failed. Most common reason (%s): %s", report.Count(failed, "request"),
		report.Grouped(r.CommonFailure.Count), r.CommonFailure.Reason)
}

// describeTimeouts reports if the nodes' replies often came too late to count, which is not an error of theirs.
func (r *Result) describeTimeouts() string {
	if r.majorityReply(90) < milliseconds(redlock.DefaultNodeTimeout) {
		return ""
	}
	return fmt.Sprintf("Over 10%% of the nodes' replies took longer than the NodeTimeout of %v, so the latency may include retries.",
		redlock.DefaultNodeTimeout)
}

// repeatedWarnings returns the warnings of the runs that r stands for. To keep the list short, it quotes
// only the run with the most, and says how many runs had any.
func (r *Result) repeatedWarnings() []string {
	worst := r.warnings()
	affected := 0
	for _, run := range r.runs() {
		own := run.warnings()
		if len(own) > len(worst) {
			worst = own
		}
		if len(own) > 0 {
			affected++
		}
	}

	if 0 < affected && affected < len(r.runs()) {
		worst[0] += fmt.Sprintf(" (%d of %d runs had warnings.)", affected, len(r.runs()))
	}
	return worst
}

// warningsOfRows returns the warnings of a table's rows, each after the names of the rows that have it.
// Rows without locks come first. Advice, which follows a warning's first sentence, is given only once.
func warningsOfRows(rows []*Result, name func(*Result) string) []string {
	rows = slices.SortedStableFunc(slices.Values(rows), func(a, b *Result) int { return cmp.Compare(min(1, a.Locks), min(1, b.Locks)) })

	var texts []string
	names := map[string][]string{} // by warning
	for _, r := range rows {
		for _, text := range r.repeatedWarnings() {
			if names[text] == nil {
				texts = append(texts, text)
			}
			names[text] = append(names[text], name(r))
		}
	}

	isGiven := map[string]bool{} // by advice
	for i, text := range texts {
		if finding, advice, ok := strings.Cut(text, ". "); ok && isGiven[advice] {
			texts[i] = finding + "."
		} else {
			isGiven[advice] = true
		}
		if len(names[text]) < len(rows) {
			texts[i] = strings.Join(names[text], "; ") + ": " + texts[i]
		}
	}
	return texts
}

// bottleneckHeadline returns the line that precedes the figures if they describe bench in any of the runs.
func bottleneckHeadline(runs ...*Result) []string {
	if slices.ContainsFunc(runs, (*Result).isBottleneck) {
		return []string{"Bench itself could not keep up with the rate, so the latency includes its own queue."}
	}
	return nil
}

// labeled prefixes each text with the name of its run.
func labeled(name string, texts []string) (all []string) {
	for _, text := range texts {
		all = append(all, name+": "+text)
	}
	return all
}
