package history

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"time"
)

// Outcome is what came of a check, or of all of them.
type Outcome string

const (
	Pass    Outcome = "pass"    // the promise was put to the test, and was kept
	Fail    Outcome = "fail"    // it was broken, or was not put to the test
	Unknown Outcome = "unknown" // it was not broken, but the run did not go as planned
)

// Verdict is what a history shows. The zero value is no pass.
type Verdict struct {
	Outcome Outcome  `json:"outcome"`
	Results []Result `json:"results"`
	Why     []string `json:"why,omitempty"` // what went wrong with the run; then it is no pass
}

// Result is what one check found.
type Result struct {
	Name     string    `json:"name"`    // such as exclusion
	Promise  string    `json:"promise"` // the same as a sentence
	Outcome  Outcome   `json:"outcome"`
	Samples  int       `json:"samples"` // observations that could have broken the promise
	Saw      string    `json:"saw"`     // the samples in words
	Broken   int       `json:"broken"`
	Problems []Problem `json:"problems,omitempty"` // the first 20
}

// Problem is one way in which a promise was broken.
type Problem struct {
	At   time.Duration `json:"at"`
	Text string        `json:"text"`
}

func (r *Result) bad(at time.Duration, format string, args ...any) {
	if r.Broken++; r.Broken <= 20 {
		r.Problems = append(r.Problems, Problem{at, fmt.Sprintf(format, args...)})
	}
}

// Summary says what came of all promises.
func (v Verdict) Summary() string {
	broken := 0
	for _, r := range v.Results {
		if r.Outcome == Fail {
			broken++
		}
	}
	switch {
	case broken > 0:
		return fmt.Sprintf("%d of %d promises were broken or not tested", broken, len(v.Results))
	case v.Outcome == Unknown:
		return "no promise was broken, but the run did not go as planned"
	}
	return fmt.Sprintf("all %d promises were kept", len(v.Results))
}

// Check tests every promise against the history. The verdict is a pass only if all were kept, and
// enough was seen to show it. It sorts the attempts by the time at which the calls returned.
func (h *History) Check() Verdict {
	slices.SortStableFunc(h.Attempts, func(a, b Attempt) int { return cmp.Compare(a.Returned, b.Returned) })
	v := Verdict{Outcome: Pass, Why: h.Troubles}
	for _, check := range []struct {
		name, promise string
		need          int
		run           func(*Result)
	}{
		{"exclusion", "never two holders of a key at a time", 1, h.exclusion},
		{"readers", "readers held a key together, and never beside a writer", 0, h.readers},
		{"fences", "every fence is larger than all before it", 1, h.fences},
		{"updates", "the storage that checks fences lost no update", 0, h.updates},
		{"notice", "a holder learned of its loss before others could have the key", 0, h.notice},
		{"outage", "without a majority of the nodes, no client acquired", 0, h.outage},
		{"availability", "with a majority, the first try of a free key won", 0, h.availability},
		{"recovery", fmt.Sprintf("with a majority, a waiter acquired a free key within %v", round(h.Recovery)), 1, h.recovery},
		{"owners", "never two owners of a key that is spread", 0, h.owners},
		{"served", "in calm times, every key that is spread had an owner", 0, h.served},
		{"shares", "in calm times, the members' shares differed by at most one", 0, h.shares},
		{"leftovers", "no key was left on any node", h.Nodes, h.leftovers},
	} {
		if h.Plain && (check.name == "fences" || check.name == "updates") {
			continue // there are no fences
		}
		r := Result{Name: check.name, Promise: check.promise, Outcome: Pass}
		check.run(&r)
		need := check.need
		if n, set := h.Need[check.name]; set {
			need = n
		}
		if r.Broken == 0 && r.Samples < need && len(h.Troubles) == 0 {
			r.bad(0, "too few samples to show it: %d, want %d", r.Samples, need)
		}
		switch {
		case r.Broken > 0:
			r.Outcome, v.Outcome = Fail, Fail
		case r.Samples < need:
			r.Outcome = Unknown
		case r.Samples == 0:
			continue // nothing to see, and nothing expected
		}
		v.Results = append(v.Results, r)
	}
	if v.Outcome == Pass && (len(v.Why) > 0 || len(v.Results) == 0) {
		v.Outcome = Unknown
	}
	return v
}

// exclusion: a key has one holder at a time, by what clients believed, and a semaphore one for each
// slot. Readers count as one holder. A sample is a lease that followed one of another client.
func (h *History) exclusion(r *Result) {
	exclusive(r, h.attempts(false))
}

// attempts returns either the functions of Spread, or all other attempts.
func (h *History) attempts(spread bool) (some []Attempt) {
	for _, a := range h.Attempts {
		if a.Spread == spread {
			some = append(some, a)
		}
	}
	return some
}

// exclusive finds the leases that overlap, and must not.
func exclusive(r *Result, attempts []Attempt) {
	holding, last := map[string][]Attempt{}, map[string]int{} // by key: leases, and the last client
	for _, a := range attempts {
		held := a.Held()
		if held.From == held.Until {
			continue // there was no lease, or it had expired when the client got it
		}
		for _, key := range a.Keys {
			if before, known := last[key]; known && before != a.Client {
				r.Samples++
			}
			last[key] = a.Client
			others := slices.DeleteFunc(holding[key], func(b Attempt) bool { return b.Held().Until <= held.From })
			for _, b := range others {
				if a.Shared && b.Shared {
					continue
				}
				if b.Slot == a.Slot || len(others) >= min(a.limit(), b.limit()) {
					r.bad(held.From, "client %d acquired %s at %s, while client %d held it until %s",
						a.Client, key, seconds(held.From), b.Client, seconds(b.Held().Until))
					break
				}
			}
			holding[key] = append(others, a)
		}
	}
	r.Saw = fmt.Sprintf("%s, %d after another client", count(len(last), "key"), r.Samples)
}

func (a *Attempt) limit() int { return max(1, a.Limit) }

// readers: readers share a key, and a writer is alone. A sample is the lease of a reader that began
// while a reader of another process held the key. Readers of one process may share one grant, and
// show nothing of the nodes.
func (h *History) readers(r *Result) {
	holding := map[string][]Attempt{} // by key
	most := 0
	for _, a := range h.Attempts {
		held := a.Held()
		if held.From == held.Until {
			continue
		}
		for _, key := range a.Keys {
			others := slices.DeleteFunc(holding[key], func(b Attempt) bool { return b.Held().Until <= held.From })
			holding[key] = append(others, a)
			if i := slices.IndexFunc(others, func(b Attempt) bool { return b.Shared != a.Shared }); i >= 0 {
				r.bad(held.From, "%s acquired %s at %s, while %s held it until %s",
					a.who(), key, seconds(held.From), others[i].who(), seconds(others[i].Held().Until))
			} else if a.Shared && slices.ContainsFunc(others, func(b Attempt) bool { return b.Process != a.Process }) {
				r.Samples++
				most = max(most, len(others)+1)
			}
		}
	}
	r.Saw = fmt.Sprintf("%s beside one of another process, up to %d at a time", count(r.Samples, "reader"), most)
}

// who names the client of an attempt, and says if it is a reader.
func (a *Attempt) who() string {
	if a.Shared {
		return fmt.Sprintf("client %d (a reader)", a.Client)
	}
	return fmt.Sprintf("client %d", a.Client)
}

// fences: a writer has a larger fence than all leases before it of its key, or of its slot. That of
// a reader is at least as large as those of the writers before it. A lease that had expired when
// its client got it may be late: then a writer only needs a fence of its own.
func (h *History) fences(r *Result) {
	// By slot, the leases with the largest fences.
	ofAll, ofWriters := map[string]Attempt{}, map[string]Attempt{}
	seen := map[string]Attempt{} // writers, by slot and fence
	for _, a := range h.Attempts {
		if a.Error != "" {
			continue
		}
		held := a.Held()
		late := held.From == held.Until
		for _, key := range a.Keys {
			if a.Fence == 0 {
				r.bad(a.Returned, "%s acquired %s at %s without a fence", a.who(), key, seconds(a.Returned))
			}
			slot := fmt.Sprint(key, "/", a.Slot)
			var last Attempt
			var wrong bool
			if a.Shared {
				last = ofWriters[slot]
				wrong = a.Fence < last.Fence && !late
			} else {
				fence := fmt.Sprint(slot, " ", a.Fence)
				last = ofAll[slot]
				before, twice := seen[fence]
				if twice && a.Spread && before.Client == a.Client && before.Owner == a.Owner {
					continue // the function was called again with its lease
				}
				wrong = twice || a.Fence <= last.Fence && !late
				seen[fence] = a
			}
			if last.Fence > 0 {
				r.Samples++
			}
			if last.Fence > 0 && wrong {
				r.bad(a.Returned, "%s acquired %s at %s with fence %d, after %s with fence %d",
					a.who(), key, seconds(a.Returned), a.Fence, last.who(), last.Fence)
			}
			if late && ofAll[slot].Fence > 0 {
				continue
			}
			if a.Fence > ofAll[slot].Fence {
				ofAll[slot] = a
			}
			if a.Fence > ofWriters[slot].Fence && !a.Shared {
				ofWriters[slot] = a
			}
		}
	}
	r.Saw = count(r.Samples, "pair") + " of leases"
}

// updates: a counter that refuses small fences has counted every write, and has not changed between
// two reads of a reader.
func (h *History) updates(r *Result) {
	refused, reads := 0, 0
	for _, c := range h.Counters {
		r.Samples += c.Writes
		refused += c.Refused
		if c.Lost > 0 {
			r.bad(0, "%s lost %d of %d updates, although it checks fences", c.Key, c.Lost, c.Writes)
		}
		reads += c.Reads
		if c.Changed > 0 {
			r.bad(0, "%s changed while %d of %d readers read it, although it checks fences", c.Key, c.Changed, c.Reads)
		}
	}
	r.Saw = fmt.Sprintf("%s, %d more refused as stale", count(r.Samples, "update"), refused)
	if reads > 0 {
		r.Saw += fmt.Sprintf("; %s saw no change", count(reads, "reader"))
	}
}

// notice: a client that loses a lease learns of it before a node can drop the key. A process that
// was paused then could not learn anything.
func (h *History) notice(r *Result) {
	least := time.Duration(0)
	for _, a := range h.Attempts {
		spare := a.Trusted + h.Drift - a.Ended
		if a.Trusted == 0 || !a.Lost && spare > 0 || h.awake(a.Process, Span{a.Trusted, a.Ended + 1}) > a.Trusted {
			continue
		}
		if r.Samples++; r.Samples == 1 || spare < least {
			least = spare
		}
		if spare <= 0 {
			r.bad(a.Ended, "client %d learned at %s that its lease on %s is lost, %v too late",
				a.Client, seconds(a.Ended), strings.Join(a.Keys, ", "), round(-spare))
		}
	}
	r.Saw = fmt.Sprintf("%s, noticed at least %v before", count(r.Samples, "lost lease"), round(least))
}

// outage: a call that began and ended while no majority was there returned no lease. A lease that
// was granted before may be handed on within a process, under the same owner.
func (h *History) outage(r *Result) {
	outages := h.outages(true)
	granted := map[string]time.Duration{} // when the first call with this owner began
	for _, a := range h.Attempts {
		if first, known := granted[a.Owner]; !known || a.Called < first {
			granted[a.Owner] = a.Called
		}
	}
	for _, a := range h.attempts(false) { // a function of Spread does not say when its lease came
		out := latest(outages, a.Called)
		if a.Returned > out.Until || a.Error == "" && granted[a.Owner] < out.From {
			continue
		}
		r.Samples++
		if a.Error == "" {
			r.bad(a.Returned, "client %d acquired %s at %s without a majority", a.Client, strings.Join(a.Keys, ", "), seconds(a.Returned))
		}
	}
	r.Saw = count(r.Samples, "call") + " during outages"
}

// availability: while a majority is there, one call gets a key that no other client uses. One call
// in a hundred may fail, since the machine that runs nodes and clients may be slow itself.
func (h *History) availability(r *Result) {
	outages := h.outages(false)
	for _, a := range h.Attempts {
		if !a.Own || a.Wait || latest(outages, a.Returned).Until > a.Called || h.awake(a.Process, Span{a.Called, a.Returned + 1}) > a.Called {
			continue
		}
		r.Samples++
		if a.Error != "" {
			r.bad(a.Called, "client %d failed to lock %s at %s: %s", a.Client, strings.Join(a.Keys, ", "), seconds(a.Called), a.Error)
		}
	}
	r.Saw = fmt.Sprintf("%d of %s", r.Samples-r.Broken, count(r.Samples, "attempt"))
	if r.Broken <= (r.Samples+99)/100 {
		r.Broken, r.Problems = 0, nil
	}
}

// recovery: while a majority is there and a key is free, clients do not wait for it longer than
// h.Recovery, counted from the last stall of their process. Keys that are locked together are
// looked at together. A sample is the first lease after the start, or after an outage.
func (h *History) recovery(r *Result) {
	type event struct {
		at               time.Duration
		waiting, holding int
	}
	outages, setOf := h.outages(false), h.sets()
	events, limits := map[string][]event{}, map[string]int{}
	last := map[string]Span{} // the outage before the last sample
	for _, a := range h.Attempts {
		set := setOf(a.Keys[0])
		if from := h.awake(a.Process, Span{a.Called, a.Returned}); a.Wait && from < a.Returned {
			events[set] = append(events[set], event{at: from, waiting: 1}, event{at: a.Returned, waiting: -1})
		}
		if held := a.Held(); held.Until > held.From {
			events[set] = append(events[set], event{at: held.From, holding: 1}, event{at: held.Until, holding: -1})
			if out := latest(outages, held.From); a.Wait && held.From >= out.Until && out != last[set] {
				last[set] = out
				r.Samples++
			}
		}
		limits[set] = a.limit()
	}
	longest := time.Duration(0)
	for _, set := range slices.Sorted(maps.Keys(events)) {
		ordered := events[set]
		for _, out := range outages { // each is like a client that holds all slots
			ordered = append(ordered, event{at: out.From, holding: limits[set]}, event{at: out.Until, holding: -limits[set]})
		}
		slices.SortStableFunc(ordered, func(a, b event) int { return cmp.Compare(a.at, b.at) })
		var now event
		var waited time.Duration // for a free key, since the last lease or outage
		for _, e := range ordered {
			if now.waiting > 0 && now.holding < limits[set] {
				before := waited
				if waited += e.at - now.at; waited > h.Recovery && before <= h.Recovery {
					r.bad(e.at, "clients waited for %s, which was free, for %v until %s", set, round(waited), seconds(e.at))
				}
				longest = max(longest, waited)
			}
			now = event{at: e.at, waiting: now.waiting + e.waiting, holding: now.holding + e.holding}
			if e.holding > 0 {
				waited = 0
			}
		}
	}
	r.Saw = fmt.Sprintf("%s after the start or an outage, %v at most for a free key", count(r.Samples, "lease"), round(longest))
}

// sets returns a function that names the set of a key. Keys that clients lock together, directly or
// through other keys, are one set.
func (h *History) sets() (name func(key string) string) {
	joined := map[string]string{} // to another key of the set
	name = func(key string) string {
		for joined[key] != "" {
			key = joined[key]
		}
		return key
	}
	for _, a := range h.Attempts {
		for _, key := range a.Keys {
			if one, other := name(key), name(a.Keys[0]); one != other {
				joined[one] = other
			}
		}
	}
	return name
}

// leftovers: every node was searched, and none had a key of the run. After a trouble, nodes may be
// away.
func (h *History) leftovers(r *Result) {
	for _, search := range h.Searches {
		switch {
		case len(search.Keys) > 0:
			r.bad(0, "node %d still has %s: %s", search.Node, count(len(search.Keys), "key"), strings.Join(search.Keys[:min(3, len(search.Keys))], ", "))
		case search.Error != "":
			if len(h.Troubles) == 0 {
				r.bad(0, "node %d could not be searched: %s", search.Node, search.Error)
			}
			continue
		}
		r.Samples++
	}
	r.Saw = count(r.Samples, "node") + " searched"
}

// outages returns, in order, the spans in which no majority of the nodes was free of faults. If
// down is true, a fault counts only while its nodes grant nothing. When a node recovers, a new span
// begins: a call may win by its vote, and by earlier ones of nodes that have failed meanwhile.
func (h *History) outages(down bool) []Span {
	type edge struct {
		at         time.Duration
		node, step int
	}
	var edges []edge
	for _, f := range h.Faults {
		span := Span{f.Begin, f.Recovered}
		if down && f.Down {
			span = Span{f.Active, f.Ending}
		} else if down {
			continue
		}
		for _, n := range f.Nodes {
			edges = append(edges, edge{span.From, n, 1}, edge{span.Until, n, -1})
		}
	}
	slices.SortFunc(edges, func(a, b edge) int { return cmp.Or(cmp.Compare(a.at, b.at), b.step-a.step) })
	all := []Span{{-1, -1}}   // so that there is a latest one at any time
	from := time.Duration(-1) // when an outage began; -1: there is none now
	faults := map[int]int{}   // of each node that has some
	for _, e := range edges {
		if faults[e.node] += e.step; faults[e.node] == 0 {
			delete(faults, e.node)
			if from >= 0 {
				all = append(all, Span{from, e.at})
			}
			from = -1
		}
		if from < 0 && h.Nodes-len(faults) < h.Nodes/2+1 {
			from = e.at
		}
	}
	return all
}

// latest returns the last of the ordered outages that had begun by t.
func latest(outages []Span, t time.Duration) Span {
	return outages[sort.Search(len(outages), func(i int) bool { return outages[i].From > t })-1]
}

// awake returns when the last stall of a process in span was over. Without one, that is the
// beginning of span.
func (h *History) awake(process int, span Span) time.Duration {
	for _, s := range h.Stalls {
		if (s.Process == 0 || s.Process == process) && s.From < span.Until {
			span.From = max(span.From, s.Until)
		}
	}
	return span.From
}

func seconds(t time.Duration) string { return fmt.Sprintf("%.3fs", t.Seconds()) }

func round(d time.Duration) time.Duration { return d.Round(time.Millisecond / 10) }

func count(n int, what string) string {
	if n != 1 {
		what += "s"
	}
	return fmt.Sprintf("%d %s", n, what)
}
