package history

import (
	"slices"
	"strings"
	"testing"
	"time"
)

// The monitor agrees with Check, whichever client reports first.
func TestMonitor(t *testing.T) {
	const two, token = "two holders", "fencing token out of order"
	lease := func(client int, fence uint64, from time.Duration, changes ...func(*Attempt)) Attempt {
		a := held(client, fence, from*ms, (from+10)*ms, "a")
		for _, change := range changes {
			change(&a)
		}
		return a
	}
	reads := func(a *Attempt) { a.Shared = true }
	spread := func(a *Attempt) { a.Spread = true }
	own := func(a *Attempt) { a.Own = true }
	expired := func(a *Attempt) { a.Trusted = 0 }
	ownSlot := func(a *Attempt) { a.Slot, a.Limit = a.Client-1, 2 }

	type leases = []Attempt
	for name, c := range map[string]struct {
		leases leases
		plain  bool
		want   []string
	}{
		"a handoff":                  {leases: leases{lease(1, 1, 10), lease(2, 2, 20)}},
		"a handoff in Plain mode":    {leases: leases{lease(1, 0, 10), lease(2, 0, 20)}, plain: true},
		"two readers":                {leases: leases{lease(1, 2, 10, reads), lease(2, 1, 15, reads)}},
		"two slots":                  {leases: leases{lease(1, 1, 10, ownSlot), lease(2, 1, 15, ownSlot)}},
		"an expired lease":           {leases: leases{lease(1, 2, 10), lease(2, 1, 15, expired)}},
		"a reused lease":             {leases: leases{lease(1, 1, 10, spread), lease(1, 1, 20, spread)}},
		"two writers":                {leases: leases{lease(1, 1, 10), lease(2, 2, 19)}, want: []string{two}},
		"two writers in Plain mode":  {leases: leases{lease(1, 0, 10), lease(2, 0, 19)}, plain: true, want: []string{two}},
		"a reader and a writer":      {leases: leases{lease(1, 1, 10), lease(2, 1, 15, reads)}, want: []string{two}},
		"two callbacks":              {leases: leases{lease(1, 1, 10, spread), lease(2, 2, 15, spread)}, want: []string{two}},
		"a smaller token":            {leases: leases{lease(1, 2, 10), lease(2, 1, 60_000)}, want: []string{token}},
		"an own key's smaller token": {leases: leases{lease(1, 2, 10, own), lease(1, 1, 30, own)}, want: []string{token}},
		"a burst, and another": {
			leases: leases{lease(1, 1, 10), lease(2, 2, 11), lease(2, 3, 12), lease(1, 4, 60_000), lease(2, 5, 60_001)},
			want:   []string{two, two},
		},
	} {
		for _, direction := range []int{1, -1} {
			slices.SortStableFunc(c.leases, func(a, b Attempt) int { return direction * (a.Client - b.Client) })
			m := NewMonitor(c.plain)
			var got []string
			for _, a := range c.leases {
				begun := a
				begun.Ended = a.Returned + 1
				for _, p := range slices.Concat(m.Observe(begun), m.Observe(a)) {
					kind, _, _ := strings.Cut(p.Text, ":")
					got = append(got, kind)
				}
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("%s: got %q, want %q", name, got, c.want)
			}
		}

		h := &History{Plain: c.plain, Attempts: c.leases, Recovery: second, Troubles: []string{"few samples"}}
		if v := h.Check(); (v.Outcome == Fail) != (c.want != nil) {
			t.Errorf("%s: Check disagrees: %+v", name, v)
		}
	}
}

// The monitor does not announce a failure that Check may yet explain.
func TestMonitorCountsOnlyWhatWasSeen(t *testing.T) {
	for seen, want := range map[time.Duration]int{309 * ms: 0, 311 * ms: 1} {
		h := new(History)
		loseEarly(h, seen, Forgetful)
		m := NewMonitor(false)
		if got := slices.Concat(m.Observe(h.Attempts[0]), m.Observe(h.Attempts[1])); len(got) != want {
			t.Errorf("last seen at %v: got %v, want %d violations", seen, got, want)
		}
	}
}
