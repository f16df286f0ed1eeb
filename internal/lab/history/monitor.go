package history

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// A Monitor finds two holders and fencing tokens out of order while a run is in progress. It applies the rules
// of [History.Check] to pairs of recent leases. No other record can excuse such a pair, so Check confirms whatever
// it finds. It may miss a violation that involves a very late report.
type Monitor struct {
	plain     bool
	recent    map[slot][]*sighting     // ordered by their latest report
	callbacks map[tenancy]Attempt      // the first callback under the latest lease
	quiet     map[string]time.Duration // until when each kind of violation is not reported again
}

const (
	// monitoredLeases is how many leases of a contended key are compared. For the busiest keys, that is about
	// ten seconds' worth.
	monitoredLeases = 512
	// quietTime keeps one fault from causing hundreds of reports.
	quietTime = 10 * time.Second
)

// A sighting is what is known of a lease so far.
type sighting struct {
	Attempt
	hasNewToken bool // false in Plain mode, and for a callback that reuses a lease
}

// A tenancy is a key in the hands of one of Spread's members.
type tenancy struct {
	client int
	key    string
}

// NewMonitor returns a monitor for a run. If plain is set, its leases have no fencing tokens.
func NewMonitor(plain bool) *Monitor {
	return &Monitor{plain: plain, recent: map[slot][]*sighting{}, callbacks: map[tenancy]Attempt{}, quiet: map[string]time.Duration{}}
}

// Observe returns the violations that an attempt reveals, except those that closely follow one of the same kind.
// A lease may be observed repeatedly before it ends, with Seen or Ended set to a time at which its client was
// still using it. Each client's leases on a key must be observed in order.
func (m *Monitor) Observe(a Attempt) (found []Problem) {
	isReused := a.Spread && m.trackCallback(a)
	a.Ended = cmp.Or(a.Seen, a.Ended) // Only Check can tell whether the lease lasted longer; see [History.proven].
	if a.Held().isEmpty() {
		return nil
	}

	seen := &sighting{Attempt: a, hasNewToken: !m.plain && !isReused}
	isSame := func(b *sighting) bool { return b.Client == a.Client && b.Returned == a.Returned }
	keep := monitoredLeases
	if a.Own { // There are many such keys, and their leases arrive in order.
		keep = 1
	}

	for _, key := range a.Keys {
		s := slot{key, a.Slot}
		others := slices.DeleteFunc(m.recent[s], isSame)
		for _, other := range slices.Backward(others) {
			found = append(found, m.compare(key, other, seen)...)
		}
		others = slices.Delete(others, 0, max(0, len(others)-keep))
		m.recent[s] = append(others, seen)
	}
	return found
}

// trackCallback records a callback, and reports whether an earlier one ran under the same lease.
func (m *Monitor) trackCallback(a Attempt) (isReused bool) {
	t := tenancy{a.Client, a.Keys[0]}
	if first, known := m.callbacks[t]; known && first.Owner == a.Owner {
		return first.Returned != a.Returned
	}
	m.callbacks[t] = a
	return false
}

// compare returns the violations to report for two leases of one slot.
func (m *Monitor) compare(key string, first, second *sighting) (found []Problem) {
	if second.Returned < first.Returned {
		first, second = second, first
	}
	at := second.Returned
	report := func(kind, text string) {
		if at >= m.quiet[kind] {
			m.quiet[kind] = at + quietTime
			found = append(found, Problem{at, kind + ": " + text})
		}
	}

	if first.Spread == second.Spread && first.Held().has(at) {
		if _, conflicts := second.conflictAmong([]Attempt{first.Attempt}); conflicts {
			report("two holders", fmt.Sprintf("%s acquired %s at %s, while %s held it", second.who(), key, seconds(at), first.who()))
		}
	}

	areComparable := first.hasNewToken && second.hasNewToken && first.Returned < at
	if areComparable && second.Fence <= first.Fence {
		var r Result
		order := tokenOrder{key: key}
		order.record(first.Attempt)
		order.check(&r, second.Attempt)
		if r.Broken > 0 {
			report("fencing token out of order", r.Problems[0].Text)
		}
	}
	return found
}
