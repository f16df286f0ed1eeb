package history

import (
	"cmp"
	"testing"
	"time"
)

const second = time.Second

func during(kind ObstacleKind, node int, from, until time.Duration) Obstacle {
	return Obstacle{Kind: kind, Node: node, Span: Span{from, until}}
}

func slowAll(roundTrip time.Duration) Obstacle {
	return Obstacle{Kind: Slow, RoundTrip: roundTrip, Span: Span{50 * second, 200 * second}}
}

// judgeHolders returns the result of the holders check on h, which has three nodes.
func judgeHolders(h *History) (r Result) {
	h.Nodes, h.Timeout, h.RoundTrip = 3, 500*ms, 10*ms
	h.holders(&r)
	return r
}

// A lost lease needs a cause. This one has a TTL of 10 s, and its window closes at 100 s.
func TestLostLeaseNeedsACause(t *testing.T) {
	hung := during(Silent, 1, 50*second, 200*second)
	for _, c := range []struct {
		name      string
		obstacles []Obstacle
		change    func(*Attempt)
		hasCause  bool
	}{
		{name: "healthy nodes"},
		{name: "it is not renewed", change: func(a *Attempt) { a.TTL = 0 }, hasCause: true},
		{name: "an outage of half the TTL, with the reconnect", obstacles: []Obstacle{during(Silent, 0, 93100*ms, 98*second)}},
		{name: "a longer outage", obstacles: []Obstacle{during(Silent, 0, 93100*ms, 98200*ms)}, hasCause: true},
		{name: "an outage after the renewal", obstacles: []Obstacle{during(Silent, 0, 94*second, 200*second)}},
		{name: "an outage of another process", obstacles: []Obstacle{{Kind: Silent, Process: 2, Span: hung.Span}}},
		{name: "slow nodes", obstacles: []Obstacle{slowAll(1600 * ms)}},
		{name: "nodes that are too slow", obstacles: []Obstacle{slowAll(1700 * ms)}, hasCause: true},
		{name: "slow nodes break their connections", obstacles: []Obstacle{slowAll(second), during(Silent, 0, 94*second, 94*second)}, hasCause: true},
		{name: "a hung minority", obstacles: []Obstacle{hung}},
		{name: "a hung minority, and a rival", obstacles: []Obstacle{hung}, change: func(a *Attempt) { a.Own = false }, hasCause: true},
		{name: "a hung node, and a short failure", obstacles: []Obstacle{hung, during(Silent, 2, 93*second, 93200*ms)}},
		{name: "a hung node, and one that has just forgotten", obstacles: []Obstacle{hung, during(Forgetful, 2, 90*second, 90*second)}, hasCause: true},
		{name: "a hung node, and one that has forgotten long ago", obstacles: []Obstacle{hung, during(Forgetful, 2, 70*second, 70*second)}},
		{name: "a hung node, and one that has missed the grant", obstacles: []Obstacle{hung, during(Slow, 2, 80*second, 93*second)},
			change: func(a *Attempt) { a.Returned = 92 * second }, hasCause: true},
		{name: "refused by silent nodes", obstacles: []Obstacle{during(Silent, 0, 95*second, 99*second)},
			change: func(a *Attempt) { a.Ended = 99 * second }},
		{name: "refused by nodes that have forgotten", obstacles: []Obstacle{during(Forgetful, 0, 95*second, 95*second)},
			change: func(a *Attempt) { a.Ended = 96 * second }, hasCause: true},
	} {
		a := Attempt{Process: 1, Keys: []string{"k"}, Own: true, TTL: 10 * second, Returned: second, Trusted: 100 * second, Ended: 100 * second, Lost: true}
		if c.change != nil {
			c.change(&a)
		}
		if r := judgeHolders(&History{Attempts: []Attempt{a}, Obstacles: c.obstacles}); (r.Broken == 0) != c.hasCause {
			t.Errorf("%s: want a cause: %v; got %+v", c.name, c.hasCause, r)
		}
	}
}

// A release that fails or is slow needs a cause. This one is called at 100 s.
func TestFailedReleaseNeedsACause(t *testing.T) {
	outage := func(until time.Duration) []Obstacle { return []Obstacle{during(Silent, 0, 99*second, until)} }
	down := func(until time.Duration) []Obstacle { return []Obstacle{during(Down, 0, 99*second, until)} }
	outageOfOne := during(Silent, 2, 99900*ms, 102*second)
	hungBesideIt := []Obstacle{during(Silent, 1, 50*second, 200*second), outageOfOne}
	for _, c := range []struct {
		name      string
		obstacles []Obstacle
		call      Release
		took      time.Duration
		hasCause  bool
	}{
		{name: "fails on healthy nodes", call: Release{Error: "no quorum"}},
		{name: "is slow on healthy nodes", took: 2 * second},
		{name: "waits for slow nodes", obstacles: []Obstacle{slowAll(second)}, took: 2 * second, hasCause: true},
		{name: "fails on slow nodes", obstacles: []Obstacle{slowAll(second)}, call: Release{Error: "no quorum"}, took: second},
		{name: "does not wait for slow nodes, as it was told", obstacles: []Obstacle{slowAll(second)},
			call: Release{Error: "no quorum", Impatient: true}, took: 500 * ms, hasCause: true},
		{name: "waits although it was told not to", obstacles: outage(200 * second), call: Release{Impatient: true}, took: second},
		{name: "fails in a long outage", obstacles: outage(200 * second), call: Release{Error: "no quorum"}, took: 7 * second, hasCause: true},
		{name: "fails after a short outage", obstacles: outage(101 * second), call: Release{Error: "no quorum"}, took: 7 * second},
		{name: "gives up at once in a short outage", obstacles: outage(101 * second), call: Release{Error: "no quorum"}},
		{name: "waits for more than a TTL", obstacles: outage(200 * second), call: Release{Error: "no quorum"}, took: 11 * second},
		{name: "Do waits for one timeout", obstacles: outage(200 * second), call: Release{Op: "Do"}, took: 500 * ms, hasCause: true},
		{name: "Do waits for longer", obstacles: outage(200 * second), call: Release{Op: "Do"}, took: second},
		{name: "Unlock gives up on nodes that are down", obstacles: down(104 * second),
			call: Release{Op: "Unlock", Error: "no quorum"}, took: 2 * second, hasCause: true},
		{name: "Unlock waits for nodes that are down", obstacles: down(104 * second), call: Release{Op: "Unlock"}, took: 4 * second},
		{name: "Unlock waits for a silent node after another has answered and gone down", obstacles: []Obstacle{
			during(Silent, 1, 99*second, 200*second), during(Down, 2, 99*second, 200*second), during(Down, 3, 100*second+5*ms, 200*second),
		}, call: Release{Op: "Unlock", Error: "no quorum"}, took: 7 * second, hasCause: true},
		{name: "Unlock waits for nodes that may hang", obstacles: outage(104 * second), call: Release{Op: "Unlock"}, took: 4 * second, hasCause: true},
		{name: "Detach gives up on nodes that are down", obstacles: down(104 * second), call: Release{Op: "Detach", Error: "no quorum"}, took: 2 * second},
		{name: "Detach gives up when its ticket expires", obstacles: down(104 * second),
			call: Release{Op: "Detach", Error: "no quorum", Expires: 102 * second}, took: 2 * second, hasCause: true},
		{name: "Detach waits for a hung node, because the key has expired on another", obstacles: hungBesideIt,
			call: Release{Op: "Detach", Own: true, Trusted: 102 * second, Error: "no quorum"}, took: 7 * second, hasCause: true},
		{name: "Return waits for a hung node, because the key has expired on another", obstacles: hungBesideIt,
			call: Release{Op: "Return", Own: true, Trusted: 102 * second, Error: "no quorum"}, took: 7 * second, hasCause: true},
		{name: "Unlock waits for a hung node, although any reply counts", obstacles: hungBesideIt,
			call: Release{Op: "Unlock", Own: true, Trusted: 102 * second}, took: 7 * second},
		{name: "Detach waits for a hung node, although the others store the key", obstacles: hungBesideIt,
			call: Release{Op: "Detach", Own: true}, took: 7 * second},
		{name: "Detach keeps waiting after its key has expired and all nodes have replied", obstacles: []Obstacle{outageOfOne},
			call: Release{Op: "Detach", Trusted: 102 * second, Error: "lost"}, took: 7 * second},
		{name: "Detach keeps waiting after all nodes have replied, one without its data",
			obstacles: []Obstacle{outageOfOne, during(Forgetful, 3, 99*second, 99*second)},
			call:      Release{Op: "Detach", Own: true, Trusted: 102 * second, Error: "no quorum"}, took: 7 * second},
		{name: "Detach of a contended key keeps waiting after all nodes have replied, one without its data",
			obstacles: []Obstacle{during(Forgetful, 3, 99*second, 99*second)},
			call:      Release{Op: "Detach", Error: "no quorum"}, took: 7 * second},
		{name: "Detach waits behind the takeover of a slow node that has lost its data",
			obstacles: []Obstacle{slowAll(500 * ms), during(Forgetful, 3, 99*second, 99*second)},
			call:      Release{Op: "Detach", Error: "no quorum"}, took: 7 * second, hasCause: true},
		{name: "Detach keeps waiting after that takeover",
			obstacles: []Obstacle{slowAll(500 * ms), during(Forgetful, 3, 99*second, 99*second)},
			call:      Release{Op: "Detach", Error: "no quorum"}, took: 9500 * ms},
		{name: "Detach of a contended key fails promptly, because a node has lost its data",
			obstacles: []Obstacle{during(Forgetful, 3, 99*second, 99*second)},
			call:      Release{Op: "Detach", Error: "no quorum"}, hasCause: true},
		{name: "Unlock takes an expired key for a loss", obstacles: outage(200 * second),
			call: Release{Op: "Unlock", Error: "lost", Lost: true}, took: 7 * second},
		{name: "Unlock finds the key forgotten", obstacles: []Obstacle{during(Forgetful, 0, 99*second, 99*second)},
			call: Release{Op: "Unlock", Error: "lost", Lost: true}, hasCause: true},
		{name: "Unlock right after Lock finds the key forgotten by one node", obstacles: []Obstacle{during(Forgetful, 1, 100*second, 101*second)},
			call: Release{Op: "Unlock", Own: true, Acquired: 100 * second, Error: "lost", Lost: true}, took: ms, hasCause: true},
		{name: "Unlock blames one node, although all had time to grant the key", obstacles: []Obstacle{during(Forgetful, 1, 100*second, 101*second)},
			call: Release{Op: "Unlock", Own: true, Acquired: 99 * second, Error: "lost", Lost: true}, took: ms},
		{name: "Unlock right after Lock blames a node that was killed long before", obstacles: []Obstacle{during(Forgetful, 1, 50*second, 200*second)},
			call: Release{Op: "Unlock", Own: true, Acquired: 100 * second, Error: "lost", Lost: true}, took: ms},
		{name: "Unlock right after Lock finds the key forgotten by a node that was slow to stop",
			obstacles: []Obstacle{{Kind: Forgetful, Node: 1, LastGrant: 100 * second, Span: Span{50 * second, 200 * second}}},
			call:      Release{Op: "Unlock", Own: true, Acquired: 100 * second, Error: "lost", Lost: true}, took: ms, hasCause: true},
		{name: "Elect leads again after resigning", obstacles: outage(200 * second), call: Release{Op: "Elect", Error: "lost", Lost: true}, took: 20 * second},
	} {
		call := c.call
		call.Process, call.Keys, call.TTL = 1, []string{"k"}, 10*second
		call.Trusted = cmp.Or(call.Trusted, 107*second)
		call.Called, call.Returned = 100*second, 100*second+c.took
		if r := judgeHolders(&History{Releases: []Release{call}, Obstacles: c.obstacles}); (r.Broken == 0) != c.hasCause {
			t.Errorf("%s: want a cause: %v; got %+v", c.name, c.hasCause, r)
		}
	}
}

// A stall explains what it can have caused, and nothing that was already wrong when it began.
func TestStallsAsCauses(t *testing.T) {
	lost := []Attempt{{Process: 1, Keys: []string{"k"}, TTL: 10 * second, Returned: second, Trusted: 100 * second, Ended: 100 * second, Lost: true}}
	slow := []Release{{Process: 1, Keys: []string{"k"}, TTL: 10 * second, Trusted: 107 * second, Called: 100 * second, Returned: 105 * second}}
	for name, c := range map[string]struct {
		h        *History
		hasCause bool
	}{
		"a lease is lost after a short stall": {h: &History{Attempts: lost, Stalls: []Stall{{Span: Span{99 * second, 101 * second}}}}},
		"a lease is lost after a sleep": {
			h: &History{Attempts: lost, Stalls: []Stall{{Slept: time.Hour, Span: Span{99 * second, 101 * second}}}}, hasCause: true,
		},
		"a release stalls before it is overdue": {
			h: &History{Releases: slow, Stalls: []Stall{{Span: Span{100200 * ms, 105 * second}}}}, hasCause: true,
		},
		"a release stalls when it is overdue": {h: &History{Releases: slow, Stalls: []Stall{{Span: Span{101 * second, 105 * second}}}}},
	} {
		if r := judgeHolders(c.h); (r.Broken == 0) != c.hasCause {
			t.Errorf("%s: want a cause: %v; got %+v", name, c.hasCause, r)
		}
	}
}
