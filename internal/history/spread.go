package history

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"
)

// This file is about keys that Spread shares out among its members.

// Work is what the callers of Spread had to do. Each call of their function is an [Attempt].
type Work struct {
	Keys []string `json:"keys,omitempty"` // that all members list in calm times
	// Settle is how long after a fault, a stall, or a member that comes or goes, calm times begin.
	Settle  time.Duration `json:"settle,omitempty"`
	Members []Member      `json:"members,omitempty"`
}

// Member is one call of Spread, until it was told to leave, or its process died.
type Member struct {
	Client  int `json:"client"`
	Process int `json:"process,omitempty"`
	Span
}

// AddMember records a member that has left. It is safe for concurrent use.
func (h *History) AddMember(m Member) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.Work.Members = append(h.Work.Members, m)
}

// owners: the function of a key's old owner has returned before that of the new one begins, unless
// its lease was lost. A sample is a function that followed one of another member.
func (h *History) owners(r *Result) {
	exclusive(r, h.attempts(true))
}

// served: all through a calm time, the function of each key runs. A sample is one key in one calm
// time.
func (h *History) served(r *Result) {
	held := map[string][]Span{} // by key, in order
	for _, a := range h.attempts(true) {
		held[a.Keys[0]] = append(held[a.Keys[0]], a.Held())
	}
	calms := h.calms()
	for _, calm := range calms {
		for _, key := range h.Work.Keys {
			r.Samples++
			if gap := firstGap(held[key], calm); gap.From < gap.Until {
				r.bad(gap.From, "%s had no owner from %s to %s", key, seconds(gap.From), seconds(gap.Until))
			}
		}
	}
	r.Saw = fmt.Sprintf("%s in %s, each from %v after a change",
		count(len(h.Work.Keys), "key"), count(len(calms), "calm time"), round(h.Work.Settle))
}

// firstGap returns the first part of whole that none of the ordered spans covers. It may be empty.
func firstGap(spans []Span, whole Span) Span {
	gap := whole
	for _, s := range spans {
		if s.From > gap.From {
			gap.Until = min(gap.Until, s.From)
			break
		}
		gap.From = max(gap.From, s.Until)
	}
	return gap
}

// shares: all through a calm time, no member has two keys more than another, and who has left has
// none. A sample is a calm time with several members.
func (h *History) shares(r *Result) {
	all, most := h.attempts(true), 0
	for _, calm := range h.calms() {
		members := h.members(calm.From)
		if len(members) > 1 {
			r.Samples++
		}
		most = max(most, len(members))
		during := slices.DeleteFunc(slices.Clone(all), func(a Attempt) bool {
			return a.Held().Until <= calm.From || a.Returned >= calm.Until
		})
		for _, at := range changes(during, calm) {
			if problem := unfair(members, during, at); problem != "" {
				r.bad(at, "at %s, %s", seconds(at), problem)
				break
			}
		}
	}
	r.Saw = fmt.Sprintf("%s with up to %s", count(r.Samples, "calm time"), count(most, "member"))
}

// changes returns the beginning of span, and each moment in it at which a function begins or ends.
func changes(functions []Attempt, span Span) []time.Duration {
	moments := []time.Duration{span.From}
	for _, a := range functions {
		moments = append(moments, a.Held().From, a.Held().Until)
	}
	slices.Sort(moments)
	return slices.DeleteFunc(slices.Compact(moments), func(at time.Duration) bool { return !span.has(at) })
}

// unfair says what is wrong with the shares of these clients at a moment; "" if nothing is.
func unfair(members []int, functions []Attempt, at time.Duration) string {
	owned := map[int]int{} // by client
	for _, client := range members {
		owned[client] = 0
	}
	for _, a := range functions {
		if !a.Held().has(at) {
			continue
		}
		if !slices.Contains(members, a.Client) {
			return fmt.Sprintf("client %d had %s, and was no member", a.Client, a.Keys[0])
		}
		owned[a.Client]++
	}
	clients := slices.Sorted(maps.Keys(owned))
	byShare := func(a, b int) int { return cmp.Compare(owned[a], owned[b]) }
	poor, rich := slices.MinFunc(clients, byShare), slices.MaxFunc(clients, byShare)
	if owned[rich] <= owned[poor]+1 {
		return ""
	}
	return fmt.Sprintf("client %d had %s, and client %d had %d", rich, count(owned[rich], "key"), poor, owned[poor])
}

// calms returns, in order, the spans in which there are members, and nothing has happened for
// h.Work.Settle.
func (h *History) calms() []Span {
	var events []Span
	for _, f := range h.Faults {
		events = append(events, Span{f.Begin, f.Recovered})
	}
	for _, s := range h.Stalls {
		events = append(events, s.Span)
	}
	for _, m := range h.Work.Members {
		events = append(events, Span{m.From, m.From}, Span{m.Until, m.Until})
	}
	slices.SortFunc(events, func(a, b Span) int { return cmp.Compare(a.From, b.From) })
	var calms []Span
	var from time.Duration
	for _, e := range events {
		if from < e.From && len(h.members(from)) > 0 {
			calms = append(calms, Span{from, e.From})
		}
		from = max(from, e.Until+h.Work.Settle)
	}
	return calms
}

// members returns the clients that are members at a moment.
func (h *History) members(at time.Duration) (clients []int) {
	for _, m := range h.Work.Members {
		if m.has(at) {
			clients = append(clients, m.Client)
		}
	}
	return clients
}
