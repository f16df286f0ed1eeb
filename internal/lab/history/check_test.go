package history

import (
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

const ms = time.Millisecond

// held returns an attempt in which client waited 5 ms, and then held keys from got to ended.
func held(client int, fence uint64, got, ended time.Duration, keys ...string) Attempt {
	return Attempt{Client: client, Process: client, Keys: keys, Wait: true, Called: got - 5*ms, Returned: got,
		Owner: fmt.Sprint(keys, fence), Fence: fence, Trusted: ended + 50*ms, Ended: ended}
}

// good returns a history that exercises and satisfies every guarantee. Two of three nodes are down from
// 100 to 200 ms.
func good() *History {
	slot := func(a Attempt, slot int) Attempt { a.Slot, a.Limit = slot, 2; return a }
	lost := held(1, 4, 60*ms, 165*ms, "a")
	lost.Lost, lost.Trusted = true, 160*ms
	return &History{
		Nodes: 3, Drift: 10 * ms, Recovery: 50 * ms,
		Attempts: []Attempt{
			held(1, 1, 10*ms, 20*ms, "a"),
			held(2, 2, 20*ms, 30*ms, "a"),
			held(1, 3, 30*ms, 40*ms, "a", "b"),
			lost,
			{Client: 2, Keys: []string{"a"}, Wait: true, Called: 110 * ms, Returned: 190 * ms, Error: "no quorum"},
			held(2, 5, 230*ms, 240*ms, "a"),
			slot(held(1, 1, 10*ms, 40*ms, "two"), 0),
			slot(held(2, 1, 20*ms, 50*ms, "two"), 1),
			slot(held(3, 2, 40*ms, 60*ms, "two"), 0),
			{Client: 3, Keys: []string{"own"}, Own: true, Called: 10 * ms, Returned: 11 * ms, Owner: "x", Fence: 1, Trusted: 90 * ms, Ended: 12 * ms},
		},
		Faults: []Fault{
			{Name: "kill:1,2", Nodes: []int{1, 2}, Down: true, Begin: 99 * ms, Active: 100 * ms, Ending: 200 * ms, Recovered: 210 * ms},
			{Name: "freeze", Process: 3, Begin: 300 * ms, Active: 301 * ms, Ending: 400 * ms, Recovered: 401 * ms},
		},
		Searches: []Search{{Node: 1}, {Node: 2}, {Node: 3}},
		Counters: []Counter{{Key: "a", Writes: 5, Refused: 1}},
	}
}

// Each check fails if and only if its guarantee is violated.
func TestCheck(t *testing.T) {
	for _, c := range []struct {
		name string
		harm func(*History)
		want []string // checks that fail
	}{
		{"nothing is wrong", func(*History) {}, nil},
		{"two holders", func(h *History) { h.Attempts[1].Returned = 19 * ms }, []string{"exclusion"}},
		{"two holders of one key of a set", func(h *History) { h.Add(held(2, 9, 35*ms, 38*ms, "b")) }, []string{"exclusion"}},
		{"a holder that was told late", func(h *History) { h.Attempts[0].Trusted, h.Attempts[0].Ended = 18*ms, 25*ms }, nil},
		{"two holders of a slot", func(h *History) { h.Attempts[8].Returned = 39 * ms }, []string{"exclusion"}},
		{"more holders than slots", func(h *History) {
			a := held(4, 7, 30*ms, 35*ms, "two")
			a.Slot, a.Limit = 2, 3
			h.Add(a)
		}, []string{"exclusion"}},
		{"a fence twice", func(h *History) { h.Attempts[1].Fence = 1 }, []string{"fences"}},
		{"a smaller fence", func(h *History) { h.Attempts[5].Fence = 3 }, []string{"fences"}},
		{"a smaller fence on one key of a set", func(h *History) { h.Add(held(2, 2, 45*ms, 48*ms, "b")) }, []string{"fences"}},
		{"a smaller fence in a slot", func(h *History) { h.Attempts[8].Fence = 1 }, []string{"fences"}},
		{"no fence", func(h *History) { h.Attempts[0].Fence = 0 }, []string{"fences"}},
		{"a smaller fence of a lease that had expired", func(h *History) {
			a := held(4, 1, 300*ms, 301*ms, "b")
			a.Trusted = 299 * ms
			h.Add(a)
		}, nil},
		{"an old fence again, in a lease that had expired", func(h *History) {
			a := held(4, 2, 300*ms, 301*ms, "a")
			a.Trusted = 299 * ms
			h.Add(a)
		}, []string{"fences"}},
		{"a lost update", func(h *History) { h.Counters[0].Lost = 1 }, []string{"updates"}},
		{"a loss noticed late", func(h *History) { h.Attempts[3].Ended = 171 * ms }, []string{"notice"}},
		{"a loss never noticed", func(h *History) { h.Attempts[3].Ended, h.Attempts[3].Lost = 171*ms, false }, []string{"notice"}},
		{"a loss noticed late by a process without a processor", func(h *History) {
			h.Attempts[3].Ended = 171 * ms
			h.Stalls = []Stall{{Process: 1, Span: Span{150 * ms, 170 * ms}}}
		}, nil},
		{"a loss noticed late while another process had no processor", func(h *History) {
			h.Attempts[3].Ended = 171 * ms
			h.Stalls = []Stall{{Process: 2, Span: Span{150 * ms, 170 * ms}}}
		}, []string{"notice"}},
		{"the only loss, noticed in time despite a stall", func(h *History) {
			h.Need = map[string]int{"notice": 1}
			h.Stalls = []Stall{{Process: 1, Span: Span{150 * ms, 170 * ms}}}
		}, nil},
		{"too few samples, because a stall excuses the only loss", func(h *History) {
			h.Need = map[string]int{"notice": 1}
			h.Attempts[3].Ended = 171 * ms
			h.Stalls = []Stall{{Process: 1, Span: Span{150 * ms, 170 * ms}}}
		}, []string{"notice"}},
		{"a lease without a majority", func(h *History) { h.Add(held(1, 1, 190*ms, 195*ms, "c")) }, []string{"outage"}},
		{"a lease handed on without a majority", func(h *History) {
			a := held(1, 5, 170*ms, 175*ms, "a")
			a.Owner = h.Attempts[3].Owner
			h.Attempts[5].Fence = 6
			h.Add(a)
		}, nil},
		{"a majority of other nodes", func(h *History) {
			h.Faults[0].Nodes = []int{1}
			h.Faults = append(h.Faults, Fault{Nodes: []int{2}, Down: true, Active: 100 * ms, Ending: 150 * ms, Recovered: 150 * ms},
				Fault{Nodes: []int{3}, Down: true, Active: 150 * ms, Ending: 200 * ms, Recovered: 210 * ms})
			h.Add(held(1, 1, 153*ms, 160*ms, "c")) // had votes of 3, then of 2
		}, nil},
		{"failed tries", func(h *History) {
			h.Add(Attempt{Keys: []string{"own"}, Own: true, Called: 20 * ms, Returned: 21 * ms, Error: "no quorum"})
			h.Add(Attempt{Keys: []string{"own"}, Own: true, Called: 30 * ms, Returned: 31 * ms, Error: "no quorum"})
		}, []string{"availability"}},
		{"a failed try without a majority", func(h *History) {
			h.Add(Attempt{Keys: []string{"own"}, Own: true, Called: 95 * ms, Returned: 101 * ms, Error: "no quorum"})
			h.Add(Attempt{Keys: []string{"own"}, Own: true, Called: 205 * ms, Returned: 206 * ms, Error: "no quorum"})
		}, nil},
		{"a waiter that is not served after its process had no processor", func(h *History) {
			h.Attempts[5].Called, h.Attempts[5].Returned = 205*ms, 281*ms
			h.Stalls = []Stall{{Process: 2, Span: Span{220 * ms, 230 * ms}}}
		}, []string{"recovery"}},
		{"a waiter whose process had no processor for long", func(h *History) {
			h.Attempts[5].Called, h.Attempts[5].Returned = 205*ms, 281*ms
			h.Stalls = []Stall{{Process: 2, Span: Span{220 * ms, 240 * ms}}}
		}, nil},
		{"two sets that wait for each other", func(h *History) {
			h.Add(Attempt{Client: 4, Keys: []string{"a", "b"}, Wait: true, Called: 250 * ms, Returned: 290 * ms, Error: "gave up"})
			h.Add(Attempt{Client: 5, Keys: []string{"b", "a"}, Wait: true, Called: 260 * ms, Returned: 301 * ms, Error: "gave up"})
		}, []string{"recovery"}},
		{"a waiter while the key is held", func(h *History) {
			h.Add(Attempt{Client: 4, Keys: []string{"a"}, Wait: true, Called: 61 * ms, Returned: 140 * ms, Error: "gave up"})
		}, nil},
		{"a waiter while a lease is detached and its ticket resumed", func(h *History) { h.Add(byTicket(390 * ms)) }, nil},
		{"a waiter whose ticket has long expired", func(h *History) { h.Add(byTicket(330 * ms)) }, []string{"recovery"}},
		{"a waiter behind two processes that stopped as they were granted the key", func(h *History) {
			h.Add(gaveUp(false))
			h.Stalls = []Stall{{Process: 1, Span: Span{330 * ms, 500 * ms}}, {Process: 2, Span: Span{360 * ms, 500 * ms}}}
		}, nil},
		{"a waiter long after such a process stopped", func(h *History) {
			h.Add(gaveUp(false))
			h.Stalls = []Stall{{Process: 1, Span: Span{330 * ms, 500 * ms}}}
		}, []string{"recovery"}},
		{"a waiter behind a process that was killed as it was granted the key", func(h *History) {
			h.Add(gaveUp(false))
			h.Stalls = []Stall{{Process: 1, Killed: true, Span: Span{350 * ms, 351 * ms}}}
		}, nil},
		{"a waiter behind brief stalls that leave too little time", func(h *History) {
			h.Add(gaveUp(false))
			h.Stalls = []Stall{{Process: 1, Span: Span{320 * ms, 350 * ms}}, {Process: 2, Span: Span{360 * ms, 390 * ms}}}
		}, nil},
		{"a waiter beside brief stalls that leave enough", func(h *History) {
			h.Add(gaveUp(false))
			h.Stalls = []Stall{{Process: 1, Span: Span{330 * ms, 335 * ms}}, {Process: 2, Span: Span{360 * ms, 365 * ms}}}
		}, []string{"recovery"}},
		{"a waiter for a key that those processes do not use", func(h *History) {
			h.Add(gaveUp(true))
			h.Stalls = []Stall{{Process: 1, Span: Span{330 * ms, 500 * ms}}, {Process: 2, Span: Span{360 * ms, 500 * ms}}}
		}, []string{"recovery"}},
		{"a rival before the holder has recorded a loss of data", func(h *History) { loseEarly(h, 309*ms, Forgetful) }, nil},
		{"a rival before the holder last saw its lease", func(h *History) { loseEarly(h, 311*ms, Forgetful) }, []string{"exclusion"}},
		{"a rival of a holder whose nodes kept their data", func(h *History) { loseEarly(h, 309*ms, Silent) }, []string{"exclusion", "holders"}},
		{"a rival of a holder that was renewed after the loss of data", func(h *History) {
			loseEarly(h, 309*ms, Forgetful)
			a := h.Attempts[len(h.Attempts)-2]
			h.Obstacles[0].From = a.Trusted - protocol.WindowLength(a.TTL) - ms
		}, []string{"exclusion"}},
		{"a rival of a holder that was paused before the loss of data", func(h *History) {
			loseEarly(h, 301*ms, Forgetful)
			h.Faults = append(h.Faults, Fault{Name: "pause", Process: 1, Active: 302 * ms, Ending: 320 * ms})
		}, []string{"exclusion"}},
		{"a rival of a holder that cannot be paused", func(h *History) {
			loseEarly(h, 309*ms, Forgetful)
			h.RealTime = false
		}, []string{"exclusion"}},
		{"a key that is left", func(h *History) { h.Searches[1].Keys = []string{"a"} }, []string{"leftovers"}},
		{"a node that was not searched", func(h *History) { h.Searches = h.Searches[:2] }, []string{"leftovers"}},
		{"a node that does not answer", func(h *History) { h.Searches[0].Error = "refused" }, []string{"leftovers"}},
		{"an empty run", func(h *History) { *h = History{Nodes: 3, Searches: h.Searches} }, []string{"exclusion", "fences", "recovery"}},
		{"too few samples", func(h *History) { h.Need = map[string]int{"notice": 2} }, []string{"notice"}},
	} {
		h := good()
		c.harm(h)
		wantBroken(t, c.name, h, c.want)
	}
}

// byTicket returns a call that locks a key at 301 ms, and resumes its ticket at 400 ms.
func byTicket(expires time.Duration) Attempt {
	a := held(4, 1, 400*ms, 410*ms, "c")
	a.Called = 300 * ms
	a.Ticket = Span{301 * ms, expires}
	return a
}

// gaveUp returns a call that waits from 300 to 400 ms.
func gaveUp(own bool) Attempt {
	return Attempt{Client: 4, Process: 4, Keys: []string{"c"}, Wait: true, Own: own, Called: 300 * ms, Returned: 400 * ms, Error: "gave up"}
}

// loseEarly adds a holder that records its loss at 320 ms, and a rival that acquires the key at 310 ms.
func loseEarly(h *History, seen time.Duration, cause ObstacleKind) {
	a := held(1, 1, 300*ms, 320*ms, "c")
	a.Lost = true
	a.Seen = seen
	a.TTL = 100 * ms
	h.Add(a)
	h.Add(held(2, 2, 310*ms, 330*ms, "c"))
	h.Obstacles = []Obstacle{during(cause, 1, 305*ms, 400*ms)}
	h.RealTime = true
}

// wantBroken checks that these checks fail, and no others.
func wantBroken(t *testing.T, name string, h *History, want []string) {
	t.Helper()
	v := h.Check()
	var got []string
	for _, r := range v.Results {
		if r.Outcome != Pass {
			got = append(got, r.Name)
		}
	}
	if !slices.Equal(got, want) || (v.Outcome == Pass) != (len(want) == 0) {
		t.Errorf("%s: got %s, broken %q, want %q: %+v", name, v.Outcome, got, want, v.Results)
	}

	moveToFile(h, 2, math.MaxInt)
	if spooled := h.Check(); !reflect.DeepEqual(spooled, v) {
		t.Errorf("%s: with a file, got %+v, want %+v", name, spooled, v)
	}
}

// Readers may overlap, and their fencing tokens may be in any order. Writers are exclusive, and their
// tokens separate those of earlier and later readers.
func TestReaders(t *testing.T) {
	// The leases on one key, in order.
	type leases struct{ writer, first, second, next Attempt }
	both := []string{"exclusion", "readers"}
	for _, c := range []struct {
		name string
		harm func(*History, *leases)
		want []string
	}{
		{"nothing is wrong", func(*History, *leases) {}, nil},
		{"readers with one fence", func(_ *History, l *leases) { l.first.Fence = 10 }, nil},
		{"a reader beside a writer", func(_ *History, l *leases) { l.first.Returned = 19 * ms }, both},
		{"a writer beside the last reader", func(_ *History, l *leases) { l.next.Returned = 49 * ms }, both},
		{"a writer beside the first reader, who stays longer", func(_ *History, l *leases) { l.first.Ended = 55 * ms }, both},
		{"a reader below an earlier writer", func(_ *History, l *leases) { l.second.Fence = 9 }, []string{"fences"}},
		{"the same of a lease that had expired", func(h *History, l *leases) {
			late := l.second
			late.Fence, late.Trusted, late.Ended = 9, 29*ms, 31*ms
			h.Add(late)
		}, nil},
		{"a writer with the fence of a reader", func(_ *History, l *leases) { l.next.Fence = 12 }, []string{"fences"}},
		{"a writer below the first reader", func(_ *History, l *leases) { l.next.Fence = 11 }, []string{"fences"}},
		{"readers one after the other", func(_ *History, l *leases) { l.first.Ended = 30 * ms }, []string{"readers"}},
		{"readers of one process only", func(_ *History, l *leases) { l.first.Process = 3 }, []string{"readers"}},
		{"a change between two reads", func(h *History, _ *leases) { h.Counters[0].Changed = 1 }, []string{"updates"}},
		{"a writer that waits long after the last reader", func(_ *History, l *leases) {
			l.next = held(1, 13, 270*ms, 280*ms, "r")
			l.next.Called = 45 * ms
		}, []string{"recovery"}},
	} {
		h := good()
		h.Need = map[string]int{"readers": 1}
		l := leases{
			writer: held(1, 10, 10*ms, 20*ms, "r"),
			first:  held(2, 12, 20*ms, 40*ms, "r"),
			second: held(3, 10, 30*ms, 50*ms, "r"),
			next:   held(1, 13, 50*ms, 60*ms, "r"),
		}
		l.first.Shared, l.second.Shared = true, true
		c.harm(h, &l)
		h.Attempts = append(h.Attempts, l.writer, l.first, l.second, l.next)
		wantBroken(t, c.name, h, c.want)
	}
}

// A run that was cut short or did not go as planned does not pass, but fails only for actual
// violations.
func TestTroubleIsNoPass(t *testing.T) {
	h := good()
	h.Troubles, h.Searches[0].Error = []string{"a node could not be started again"}, "refused"
	if v := h.Check(); v.Outcome != Unknown || len(v.Why) != 1 {
		t.Errorf("got %s, %q, want unknown, and why", v.Outcome, v.Why)
	}
	h.Attempts = nil
	if v := h.Check(); v.Outcome != Unknown {
		t.Errorf("without attempts: got %s, want unknown", v.Outcome)
	}
	h = good()
	h.Troubles, h.Attempts[1].Returned = []string{"it was interrupted"}, 19*ms
	if v := h.Check(); v.Outcome != Fail {
		t.Errorf("with two holders: got %s, want fail", v.Outcome)
	}
	if v := (&History{}).Check(); v.Outcome == Pass {
		t.Error("nothing at all: got a pass")
	}
}

type lease struct{ until, now *time.Duration }

func (l lease) Owner() string       { return "owner" }
func (l lease) Fence() uint64       { return 7 }
func (l lease) Slot() int           { return 2 }
func (l lease) Left() time.Duration { return max(0, *l.until-*l.now) }

// A client considers the key held until it stops using it, or until its last renewal expires.
func TestAttempt(t *testing.T) {
	for _, c := range []struct {
		name           string
		extended, ends time.Duration
		want           Span
		lost           bool
	}{
		{"unlocked", 100 * ms, 50 * ms, Span{10 * ms, 50 * ms}, false},
		{"unlocked after an extension", 200 * ms, 150 * ms, Span{10 * ms, 150 * ms}, false},
		{"lost", 100 * ms, 110 * ms, Span{10 * ms, 100 * ms}, true},
		{"lost before it was returned", 5 * ms, 20 * ms, Span{10 * ms, 10 * ms}, true},
	} {
		now, until := 10*ms, min(c.extended, 100*ms)
		l := lease{&until, &now}
		var a Attempt
		if !a.Return(now, l, nil) || a.Owner != "owner" || a.Fence != 7 || a.Slot != 2 {
			t.Errorf("%s: got %+v", c.name, a)
		}
		now, until = 20*ms, c.extended
		a.Trust(now, l)
		now = c.ends
		a.End(now, l)
		if got := a.Held(); got != c.want || a.Lost != c.lost {
			t.Errorf("%s: got %v, lost %t, want %v, %t", c.name, got, a.Lost, c.want, c.lost)
		}
	}
	var a Attempt
	if a.Return(10*ms, nil, errors.New("no quorum")) || a.Error != "no quorum" || a.Held() != (Span{10 * ms, 10 * ms}) {
		t.Errorf("got %+v", a)
	}
}
