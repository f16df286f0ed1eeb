package command

import (
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// This file tells leaders from workers. Their requests look the same, but a leader keeps its key until it
// loses the lease or shuts down.

// shortestTerm is how long a leader must have kept its key once, and how long its shutdown may take.
const shortestTerm = time.Second

// isLeader reports whether a kind of key belongs to Spread, or was held like that of Elect in this run and in
// the baseline.
func (t *Tested) isLeader(k KeyKind) bool {
	before := t.inBaseline(k.Pattern)
	k.Longest = max(k.Longest, before.Longest)
	k.isWork = k.isWork || before.isWork
	return k.uses.Any(tap.Spread) || k.uses.Any(tap.Writer) && k.Longest >= shortestTerm && !k.isWork
}

// withoutLeaders removes the holds that only seem unusually long because faults cut a leader's earlier terms short.
// Keys that pile up look like a leader's too, but have no usual length.
func (t *Tested) withoutLeaders(holds []Forgotten) []Forgotten {
	return slices.DeleteFunc(holds, func(f Forgotten) bool {
		return f.Usual > 0 && slices.ContainsFunc(t.Keys, func(k KeyKind) bool { return k.Pattern == f.Kind && t.isLeader(k) })
	})
}

// workKinds returns the kinds of keys that the command released of its own accord, and then locked again.
// The run began at start.
func (t timeline) workKinds(holds []tap.Hold, start time.Time) map[string]bool {
	const mostResignations = 2 // Instances that exit at different times hand the leadership on.
	outages := indexSpans(t.outages)
	releasedBy := map[string][]*tap.Client{}
	isWork := map[string]bool{}

	for _, h := range holds {
		if earlier := releasedBy[h.Kind]; len(earlier) > mostResignations || slices.Contains(earlier, h.Client) {
			isWork[h.Kind] = true
			continue
		}

		at := h.Released.Sub(start)
		wasLost := !h.TakenOver.IsZero() || h.Released.After(h.Until) || outages.Touches(history.Span{From: at, Until: at})
		if !h.Released.IsZero() && !wasLost && at < t.exited-shortestTerm {
			releasedBy[h.Kind] = append(releasedBy[h.Kind], h.Client)
		}
	}
	return isWork
}
