package history

import "testing"

// Each Spread check fails if and only if its guarantee is violated. Client 7 is a member from 500 to
// 1000 ms, and client 8 joins at 600 ms, so the calm periods are from 550 to 600 ms and from 650 ms on.
func TestSpread(t *testing.T) {
	// The functions for keys w, x and y. The last key is handed off.
	type functions struct{ w, x, old, next Attempt }
	function := func(a Attempt) Attempt {
		a.Spread, a.Wait, a.Called = true, false, a.Returned
		return a
	}
	// again stops the function for x at 700 ms, and calls it again under the same lease.
	again := func(h *History, f *functions) {
		second := f.x
		f.x.Ended, second.Returned = 700*ms, 710*ms
		h.Add(second)
	}
	for _, c := range []struct {
		name string
		harm func(*History, *functions)
		want []string
	}{
		{"nothing is wrong", func(*History, *functions) {}, nil},
		{"the old function returns late", func(_ *History, f *functions) { f.old.Ended = 631 * ms }, []string{"owners"}},
		{"the same after it has lost its lease", func(_ *History, f *functions) {
			f.old.Trusted, f.old.Ended, f.old.Lost = 625*ms, 631*ms, true
		}, nil},
		{"one member runs a function twice", func(h *History, f *functions) {
			second := f.x
			second.Returned, second.Ended = 520*ms, 530*ms
			h.Add(second)
		}, []string{"owners"}},
		{"a new owner with the old fence", func(_ *History, f *functions) { f.next.Fence = 1 }, []string{"fences"}},
		{"a key that nobody takes", func(h *History, _ *functions) { h.Work.Keys = append(h.Work.Keys, "z") }, []string{"served"}},
		{"a key that is taken late", func(_ *History, f *functions) { f.w.Returned = 551 * ms }, []string{"served"}},
		{"a key that is given up early", func(_ *History, f *functions) { f.w.Ended = 999 * ms }, []string{"served"}},
		{"a gap in a calm time", again, []string{"served"}},
		{"a gap soon after a fault", func(h *History, f *functions) {
			again(h, f)
			h.Faults = append(h.Faults, Fault{Process: 9, Begin: 655 * ms, Recovered: 660 * ms})
		}, nil},
		{"a gap too long after a fault", func(h *History, f *functions) {
			again(h, f)
			h.Faults = append(h.Faults, Fault{Process: 9, Begin: 655 * ms, Recovered: 659 * ms})
		}, []string{"served"}},
		{"a gap in a stall", func(h *History, f *functions) {
			again(h, f)
			h.Stalls = []Stall{{Process: 7, Span: Span{690 * ms, 705 * ms}}}
		}, nil},
		{"a member that gets its share late", func(_ *History, f *functions) {
			f.old.Ended, f.next.Returned = 651*ms, 651*ms
		}, []string{"shares"}},
		{"a member that loses its share", func(h *History, f *functions) {
			f.next.Ended = 800 * ms
			h.Add(function(held(7, 3, 800*ms, 1000*ms, "y")))
		}, []string{"shares"}},
		{"a member that keeps a key after it has left", func(h *History, _ *functions) {
			h.Work.Members[1].Until = 800 * ms
		}, []string{"shares"}},
		{"a member above its limit", func(h *History, _ *functions) {
			h.Need["shares"], h.Work.Members[0].MaxKeys = 0, 2
		}, []string{"limits"}},
		{"a key for which nobody has room", func(h *History, _ *functions) {
			h.Need["shares"], h.Work.Members[0].MaxKeys = 0, 3
			h.Work.Keys = append(h.Work.Keys, "z")
			h.Work.Members[1].Until, h.Work.Members[0].Until = 640*ms, 640*ms
		}, nil},
		{"room that stays unused", func(h *History, _ *functions) {
			h.Need["shares"], h.Work.Members[0].MaxKeys, h.Work.Members[1].MaxKeys = 0, 3, 1
			h.Work.Keys = append(h.Work.Keys, "z", "zz")
		}, []string{"served"}},
		{"a member that takes a served key and crashes", func(h *History, f *functions) {
			h.Need["shares"], h.Work.Members[1].Crashes = 0, true
			f.next.Ended = 640 * ms
		}, []string{"served", "shares"}},
		{"no calm time", func(h *History, _ *functions) { h.Work.Settle = 400 * ms }, []string{"served", "shares"}},
	} {
		h := good()
		h.Need = map[string]int{"owners": 1, "served": 1, "shares": 1}
		h.Work = Work{Keys: []string{"w", "x", "y"}, Settle: 50 * ms}
		h.AddMember(Member{Client: 7, Span: Span{500 * ms, 1000 * ms}})
		h.AddMember(Member{Client: 8, Span: Span{600 * ms, 1000 * ms}})
		f := functions{
			w:    function(held(7, 1, 510*ms, 1000*ms, "w")),
			x:    function(held(7, 1, 510*ms, 1000*ms, "x")),
			old:  function(held(7, 1, 510*ms, 620*ms, "y")),
			next: function(held(8, 2, 630*ms, 1000*ms, "y")),
		}
		c.harm(h, &f)
		h.Attempts = append(h.Attempts, f.w, f.x, f.old, f.next)
		wantBroken(t, c.name, h, c.want)
	}
}
