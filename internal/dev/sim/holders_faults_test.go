package sim

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// weather generates the faults for a simulation of services. Faults come in spells. A spell consists
// of one lasting condition, such as slow nodes, and a series of short incidents, such as restarts.
// Most faults are mild enough that a lease must survive them, and each is recorded as an obstacle.
type weather struct {
	*simulation
	r        *rand.Rand
	services []*service
	isBrief  bool // a spell has at most one incident, and no long pause

	roundTrip time.Duration  // round-trip time of the last spell's slow nodes; 0 if there were none
	working   []*memory.Node // the nodes that are not down for the whole spell
	late      sync.WaitGroup // done when all delayed requests have arrived
}

// spell runs one spell, and calls last before its condition ends.
func (w *weather) spell(last func()) {
	w.roundTrip, w.working = 0, shuffled(w.r, w.nodes)
	conditions := []func() (end func()){w.fair, w.slowNodes, w.slowNodes, w.slowNodes, w.minorityAway, w.minorityAway}
	incidents := []func(*memory.Node){w.cut, w.cut, w.outage, w.dropDials, w.holdUpRequest}
	if w.replicas > 0 {
		conditions = append(conditions, slices.Repeat([]func() func(){w.slowReplicas}, 6)...)
	} else {
		incidents = append(incidents, w.restartEmpty, w.restartEmpty)
	}
	defer pick(w.r, conditions...)()()
	count, incident := pick(w.r, 0, 1, 1, 2, 2, 3), pick(w.r, incidents...)
	if w.isBrief {
		count = min(count, 1)
	}
	for i := range count {
		gap := time.Second + upTo(w.r, w.maxTTL)
		if i > 0 && w.r.IntN(4) > 0 { // Let the previous node regain its keys, so a lease must survive the next incident.
			gap += 2*w.maxTTL + 6*w.roundTrip
		}
		time.Sleep(gap)
		w.count(&w.tally.faults)
		incident(w.working[i%len(w.working)])
		if w.r.IntN(3) == 0 {
			incident = pick(w.r, incidents...)
		}
	}
	time.Sleep(w.maxTTL/2 + upTo(w.r, w.maxTTL))
	last()
}

// obstructNodes records an obstacle on the given nodes for all processes, lasting until end is
// called.
func (w *simulation) obstructNodes(kind history.ObstacleKind, roundTrip time.Duration, nodes ...*memory.Node) (end func()) {
	var ends []func()
	for _, n := range nodes {
		ends = append(ends, w.obstruct(history.Obstacle{Kind: kind, Node: slices.Index(w.nodes, n) + 1, RoundTrip: roundTrip}))
	}
	return func() {
		for _, end := range ends {
			end()
		}
	}
}

var faultNames = map[memory.Fault]string{memory.Cut: "cut off", memory.Hung: "hung", memory.DropReplies: "replies lost", memory.BlackHole: "all lost"}

// obstacleOf returns the kind of obstacle that a link fault represents for holders.
func obstacleOf(fault memory.Fault) history.ObstacleKind {
	if fault == memory.Cut {
		return history.Down
	}
	return history.Silent
}

// setFault applies a link fault to nodes until end is called.
func (w *simulation) setFault(fault memory.Fault, nodes ...*memory.Node) (end func()) {
	w.note("%s: %s", names(nodes), faultNames[fault])
	over := w.obstructNodes(obstacleOf(fault), 0, nodes...)
	for _, n := range nodes {
		n.SetFault(fault)
	}
	return func() {
		for _, n := range nodes {
			n.SetFault(memory.Healthy)
		}
		over()
		w.note("%s: healthy", names(nodes))
	}
}

func (w *weather) fair() (end func()) { return func() {} }

// minorityAway is a condition in which the largest possible minority of the nodes is hung or down.
func (w *weather) minorityAway() (end func()) {
	minority := (len(w.nodes) - 1) / 2
	away := w.working[:minority]
	w.working = w.working[minority:]
	return w.setFault(pick(w.r, memory.Hung, memory.Hung, memory.BlackHole, memory.Cut), away...)
}

// drawRoundTrip returns a random round-trip time that leases must tolerate. It is often close to the
// limit.
func (w *weather) drawRoundTrip() time.Duration {
	longest := pick(w.r, w.services...).ttl / 6
	return longest - upTo(w.r, pick(w.r, longest/20, longest/2, longest))
}

// slowNodes is a condition in which all nodes, or a majority, reply slowly, as during a backup.
func (w *weather) slowNodes() (end func()) {
	w.roundTrip = w.drawRoundTrip()
	slow := shuffled(w.r, w.nodes)[:pick(w.r, len(w.nodes), len(w.nodes), len(w.nodes)/2+1)]
	w.note("%s: round trips of up to %v", names(slow), w.roundTrip)
	over := w.obstructNodes(history.Slow, w.roundTrip, slow...)
	for _, n := range slow {
		trip := w.roundTrip - upTo(w.r, w.roundTrip/pick(w.r, time.Duration(100), 4)+1)
		n.Slow(trip/2, trip)
	}
	return func() {
		for _, n := range slow {
			n.Slow(0, 0)
		}
		over()
		w.note("%s: fast", names(slow))
	}
}

// slowReplicas is a condition in which all nodes' replicas are slow to confirm writes (R12).
func (w *weather) slowReplicas() (end func()) {
	w.roundTrip = w.drawRoundTrip()
	w.note("replicas confirm after %v", w.roundTrip)
	over := w.obstructNodes(history.Slow, w.roundTrip, w.nodes...)
	for _, n := range w.nodes {
		w.groups[n].SlowReplicas(w.roundTrip)
	}
	return func() {
		for _, n := range w.nodes {
			w.groups[n].SlowReplicas(0)
		}
		over()
		w.note("replicas confirm at once")
	}
}

// cut is an incident in which a node briefly refuses connections.
func (w *weather) cut(n *memory.Node) {
	defer w.setFault(memory.Cut, n)()
	time.Sleep(exponential(w.r, 200*time.Millisecond))
}

// outage is an incident in which no node replies. Some outages are too long for a lease to survive.
func (w *weather) outage(*memory.Node) {
	defer w.setFault(pick(w.r, memory.Cut, memory.Hung, memory.DropReplies, memory.BlackHole), w.working...)()
	time.Sleep(upTo(w.r, pick(w.r, w.maxTTL/4, w.maxTTL/4, w.maxTTL)))
}

// restartEmpty is an incident in which a node loses its data. It grants no new locks until clients
// have detected the loss and a restart wait has passed.
func (w *weather) restartEmpty(n *memory.Node) {
	w.note("%s restarts empty", names([]*memory.Node{n}))
	w.obstructNodes(history.Forgetful, 0, n)()
	waits := history.Obstacle{Kind: history.Slow, Node: slices.Index(w.nodes, n) + 1, Span: history.Span{From: w.now()}}
	w.history.Obstruct(waits) // It is unknown when clients will detect the loss, so the obstacle never ends.
	n.Restart(true)
}

// replacedWithin returns how long clients may keep waiting on an unanswered dial or request. A ping
// soon shows them that the node is healthy, unless the node is too slow for that.
func (w *weather) replacedWithin() time.Duration {
	if w.roundTrip > 0 {
		return w.maxTTL
	}
	return 3 * redlock.DefaultNodeTimeout
}

// dropDials is an incident in which the connections to a node break, and new dials hang for a while.
func (w *weather) dropDials(n *memory.Node) {
	w.note("%s closes its connections, and answers no dial", names([]*memory.Node{n}))
	defer w.obstructNodes(history.Silent, 0, n)()
	for _, s := range w.services {
		s.wireTo(n).dropsDials.Store(true)
	}
	n.Reset()
	time.Sleep(upTo(w.r, w.maxTTL/2))
	for _, s := range w.services {
		s.wireTo(n).dropsDials.Store(false)
	}
	w.note("%s answers new dials", names([]*memory.Node{n}))
	time.Sleep(w.replacedWithin())
}

// holdUpRequest is an incident in which each service's next request to a node is delayed by up to
// three TTLs, along with everything after it on the same connection.
func (w *weather) holdUpRequest(n *memory.Node) {
	for _, s := range w.services {
		delay := upTo(w.r, 3*w.maxTTL)
		lasts := min(delay, w.replacedWithin())
		s.wireTo(n).setTrap(&trap{key: s.prefix(), spring: func(connection *memory.Link) {
			w.note("a request of process %d to %s is held up for %v", s.id, names([]*memory.Node{n}), delay)
			w.count(&w.tally.late)
			s.obstructFor(n, lasts)
			connection.SetFault(memory.Hung)
			w.late.Go(func() {
				time.Sleep(delay)
				connection.SetFault(memory.Healthy)
			})
		}})
	}
	time.Sleep(w.maxTTL / 2)
	for _, s := range w.services {
		s.wireTo(n).setTrap(nil)
	}
	time.Sleep(w.replacedWithin())
}
