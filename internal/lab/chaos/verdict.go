package chaos

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Summary states the verdict, which faults ran, and the longest outage.
func (r *Report) Summary() string {
	injected, missed := r.faultsText()
	if r.Verdict.Outcome == history.Fail { // Only other verdicts could be mistaken to cover those faults.
		missed = ""
	}
	return r.Conclusion + injected + missed + r.outageText()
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

// faultsText lists the faults that ran, and the planned ones that did not.
func (r *Report) faultsText() (injected, notInjected string) {
	var ran, missed []string
	for _, f := range r.Faults {
		if f.Times == 0 {
			missed = append(missed, f.Fault)
		} else {
			ran = append(ran, f.Fault+" ×"+report.Grouped(f.Times))
		}
	}
	if len(ran) > 0 {
		injected = " Injected: " + strings.Join(ran, ", ") + "."
	}
	if len(missed) > 0 {
		notInjected = " These planned faults never ran, so the run says nothing about them: " + strings.Join(missed, ", ") + "."
	}
	return injected, notInjected
}
