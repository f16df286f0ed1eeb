package history

import (
	"testing"
	"time"
)

// Each node fault is charged with the leases lost until the next one, and with the longest gap between
// granted locks.
func TestCosts(t *testing.T) {
	h := &History{Faults: []Fault{
		{Name: "kill", Nodes: []int{1}, Begin: 20 * ms},
		{Name: "pause", Process: 1, Begin: 30 * ms},
		{Name: "isolate", Nodes: []int{1}, Begin: 85 * ms},
	}}
	for _, at := range []time.Duration{10 * ms, 15 * ms, 75 * ms, 80 * ms, 90 * ms} {
		h.Add(Attempt{Own: true, Returned: at})
	}
	h.Add(Attempt{Own: true, Returned: 40 * ms, Error: "no quorum"})
	h.Add(Attempt{Returned: 45 * ms, Ended: 50 * ms, Lost: true})
	got := h.Costs(120 * ms)
	if len(got) != 2 || got[0].Gap != 60*ms || got[0].Lost != 1 || got[1].Gap != 30*ms || got[1].Lost != 0 {
		t.Errorf("got %+v, want 60 ms and a lease, and then the 30 ms until the end", got)
	}
}

// A fault that its nodes must tolerate excuses no failed call.
func TestToleratedFault(t *testing.T) {
	for tolerated, want := range map[bool]int{false: 0, true: 2} {
		h := &History{Nodes: 1, Faults: []Fault{{Nodes: []int{1}, Tolerated: tolerated, Begin: ms, Recovered: 9 * ms}}}
		for _, at := range []time.Duration{2 * ms, 3 * ms} {
			h.Add(Attempt{Own: true, Called: at, Returned: at, Error: "no quorum"})
		}
		var r Result
		h.availability(&r)
		if r.Broken != want {
			t.Errorf("tolerated %t: %d calls count as failed, want %d", tolerated, r.Broken, want)
		}
	}
}

// The last lock before a fault still falls in the previous fault's period. The outage that follows is
// not charged to that earlier fault.
func TestCostOfTheNextFault(t *testing.T) {
	h := &History{Faults: []Fault{{Nodes: []int{1}, Begin: ms}, {Nodes: []int{1}, Begin: 10 * ms}}}
	for _, at := range []time.Duration{4 * ms, 8 * ms, 90 * ms} {
		h.Add(Attempt{Own: true, Returned: at})
	}
	if got := h.Costs(100 * ms); got[0].Gap != 4*ms || got[1].Gap != 82*ms {
		t.Errorf("got %+v, want 4 ms and 82 ms", got)
	}
}
