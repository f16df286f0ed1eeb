package chaos

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Summary states the verdict, which faults ran, the longest outage, and whether the machine stalled.
func (r *Report) Summary() string {
	injected, missed := r.faultsText()
	if r.Verdict.Outcome == history.Fail { // Only other verdicts could be mistaken to cover those faults.
		missed = ""
	}
	return r.Conclusion + injected + missed + r.outageText() + r.StallText()
}

// outageText returns "" unless there was an outage, or a fault on nodes that could have caused one.
func (r *Report) outageText() string {
	hitsNodes := func(f history.Fault) bool { return f.Nodes != nil }
	hadNodeFaults := r.History != nil && slices.ContainsFunc(r.History.Faults, hitsNodes)
	if r.LongestOutage == 0 && !hadNodeFaults {
		return ""
	}

	outage := r.LongestOutage.Round(100 * time.Millisecond)
	single := len(r.addrs) == 1
	switch {
	case single && r.LongestOutage > 0:
		return fmt.Sprintf(" The longest outage (time in which Redis granted no locks) was %v.", outage)
	case single:
		return " Redis was available throughout."
	case r.LongestOutage > 0:
		return fmt.Sprintf(" The longest outage (time without a majority) was %v.", outage)
	}
	return " A majority of the nodes was available throughout."
}

// mostActions is how many kinds of faults a verdict lists. More would bury it, so they go in the page's footer.
const mostActions = 5

// faultsText describes the faults that ran, and lists the planned ones that did not.
func (r *Report) faultsText() (injected, notInjected string) {
	var missed []string
	total := 0
	for _, f := range r.Faults {
		total += f.Times
		if f.Times == 0 {
			missed = append(missed, f.Fault)
		}
	}

	if actions := r.actions(); len(actions) > mostActions {
		injected = fmt.Sprintf(" The run injected %s of %d kinds.", report.Count(total, "fault"), len(actions))
	} else if len(actions) > 0 {
		injected = " " + actionsText(actions)
	}
	if len(missed) > 0 {
		notInjected = " These planned faults never ran, so the run says nothing about them: " + strings.Join(missed, ", ") + "."
	}
	return injected, notInjected
}

// actions says what the faults did, and how often. It combines those that differ only in their schedule.
func (r *Report) actions() (actions []string) {
	times := map[string]int{}
	for _, f := range r.Faults {
		action := faultAction(f.Fault)
		if f.Times > 0 && times[action] == 0 {
			actions = append(actions, action)
		}
		times[action] += f.Times
	}

	for i, action := range actions {
		actions[i] += howOften(times[action])
	}
	return actions
}

func actionsText(actions []string) string {
	return "The run " + english.OxfordWordSeries(actions, "and") + "."
}

func howOften(times int) string {
	switch times {
	case 1:
		return " once"
	case 2:
		return " twice"
	}
	return " " + report.Count(times, "time")
}
