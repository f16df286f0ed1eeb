package chaos

import (
	"fmt"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
)

// judge checks a history. Package history fails a check that has too few samples, which suits our own
// tests. To a user, such a check is inconclusive: it says nothing against the lock.
func judge(h *history.History) history.Verdict {
	v := h.Check()
	if v.Outcome != history.Fail {
		return v
	}
	need := h.Need
	defer func() { h.Need = need }()
	h.Need = map[string]int{}
	for _, r := range v.Results {
		h.Need[r.Name] = 0
	}
	lenient := h.Check()
	for i, r := range v.Results {
		violated := func(other history.Result) bool { return other.Name == r.Name && other.Outcome == history.Fail }
		if r.Outcome == history.Fail && !slices.ContainsFunc(lenient.Results, violated) {
			v.Results[i].Outcome, v.Results[i].Broken, v.Results[i].Problems = history.Unknown, 0, nil
		}
	}
	if lenient.Outcome != history.Fail {
		v.Outcome = history.Unknown
	}
	return v
}

// Summary states the verdict, what the nodes were, and the longest outage.
func (r *Report) Summary() string {
	text := checksSummary(r.Verdict)
	if r.Tested != nil {
		text = r.Tested.Conclusion
	}
	if r.Nodes != "" {
		text += " The run used " + r.Nodes + "."
	}
	switch outage, single := r.LongestOutage.Round(100*time.Millisecond), len(r.addrs) == 1; {
	case single && r.LongestOutage > 0:
		return text + fmt.Sprintf(" The longest outage (time in which Redis granted no locks) was %v.", outage)
	case single:
		return text + " Redis was available throughout."
	case r.LongestOutage > 0:
		return text + fmt.Sprintf(" The longest outage (time without a majority) was %v.", outage)
	}
	return text + " A majority of the nodes was available throughout."
}

func checksSummary(v history.Verdict) string {
	outcomes := map[history.Outcome]int{}
	for _, r := range v.Results {
		outcomes[r.Outcome]++
	}
	switch {
	case v.Outcome == history.Fail:
		return fmt.Sprintf("%d of %d checks failed.", outcomes[history.Fail], len(v.Results))
	case v.Outcome == history.Pass:
		return fmt.Sprintf("All %d checks passed.", len(v.Results))
	case len(v.Why) > 0:
		return "No check failed, but the run did not go as planned."
	}
	return fmt.Sprintf("No check failed, but %d of %d had too few samples; try a longer --duration.", outcomes[history.Unknown], len(v.Results))
}
