package sim

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/redlock"
)

// trouble holds the faults of one episode. They affect either all nodes together or each node
// separately, and their start times are chosen relative to the end of the caller's work. Purely
// random faults would rarely hit the few milliseconds during which a release is in flight.
type trouble struct {
	// These fields are set by startTrouble.
	owner     string        // owner of the watched lease; empty if there is none
	forgets   bool          // nodes may lose the key
	from      time.Duration // when the first fault begins
	until     time.Duration // when the last fault ends
	roundTrip time.Duration // round-trip time of the slowest node

	running sync.WaitGroup

	mu     sync.Mutex
	lacked map[*memory.Node]time.Duration // guarded by mu; when each node was last missing the lease's key
}

// mishap is a single fault that affects one or more nodes.
type mishap struct {
	after, lasts time.Duration
	fault        memory.Fault  // Healthy means that the nodes are only slow
	roundTrip    time.Duration // round-trip time of slow nodes
	onLink       bool          // only the subject is affected
	losesKey     bool          // the key is deleted when the fault ends
}

// startTrouble generates and starts the episode's faults. It returns how long the caller should work
// before making the call under test.
func (e *episode) startTrouble(owner string) (work time.Duration) {
	r, t := e.r, &e.trouble
	work = usualTrip + upTo(r, pick(r, usualTrip, e.maxTTL, e.maxTTL))
	t.owner, t.forgets, t.lacked = owner, r.IntN(4) == 0, make(map[*memory.Node]time.Duration)
	t.from = e.now() + work
	groups := [][]*memory.Node{e.working}
	if t.forgets || r.IntN(2) == 0 {
		groups = slices.Collect(slices.Chunk(e.working, 1))
	}
	if t.forgets { // Only a renewal can detect the loss.
		work += e.maxTTL / 2
	}
	for _, nodes := range groups {
		mishaps := make([]mishap, pick(r, 0, 1, 1, 1, 1, 2))
		end := e.now()
		for i := range mishaps {
			m := e.drawMishap(r)
			if i == 0 {
				m.after = pick(r, upTo(r, work), upTo(r, work), work-upTo(r, usualTrip), work+upTo(r, usualTrip/4))
				t.from = min(t.from, end+m.after)
			}
			mishaps[i], end = m, end+m.after+m.lasts
			t.until, t.roundTrip = max(t.until, end+m.roundTrip), max(t.roundTrip, m.roundTrip)
		}
		p := e.subject
		t.running.Go(func() {
			for _, m := range mishaps {
				time.Sleep(m.after)
				e.strike(m, p, nodes)
			}
		})
	}
	return work
}

// drawMishap returns a fault that is brief, lasts for a few retries, or lasts for about one TTL, so
// that keys expire just before or after it ends.
func (e *episode) drawMishap(r *rand.Rand) mishap {
	ttl := e.maxTTL
	m := mishap{
		after:    exponential(r, pick(r, usualTrip, ttl/4)),
		lasts:    pick(r, exponential(r, 200*time.Millisecond), upTo(r, ttl/2), ttl/2+upTo(r, ttl*3/4)),
		fault:    pick(r, memory.Cut, memory.Cut, memory.Hung, memory.Hung, memory.DropReplies, memory.BlackHole, memory.Healthy),
		onLink:   r.IntN(2) == 0,
		losesKey: e.trouble.forgets && r.IntN(4) > 0,
	}
	if m.fault == memory.Healthy {
		m.roundTrip, m.onLink = 1+upTo(r, ttl/6), false
	}
	return m
}

// strike applies a mishap to nodes, or to p's links to them, and blocks until it is over.
func (e *episode) strike(m mishap, p *process, nodes []*memory.Node) {
	e.count(&e.tally.faults)
	switch {
	case m.roundTrip > 0:
		e.note("%s: round trips of %v", names(nodes), m.roundTrip)
		defer e.note("%s: fast", names(nodes))
		defer e.obstructNodes(history.Slow, m.roundTrip, nodes...)()
		for _, n := range nodes {
			n.Slow(m.roundTrip/2, m.roundTrip)
			defer n.Slow(0, 0)
		}
	case m.onLink:
		e.note("%s, for process %d: %s", names(nodes), p.id, faultNames[m.fault])
		defer e.note("%s, for process %d: healthy", names(nodes), p.id)
		defer e.obstructNodes(obstacleOf(m.fault), 0, nodes...)()
		for _, n := range nodes {
			p.linkTo(n).SetFault(m.fault)
			defer p.linkTo(n).SetFault(memory.Healthy)
		}
	default:
		defer e.setFault(m.fault, nodes...)()
	}
	time.Sleep(m.lasts)
	if m.losesKey {
		e.note("%s: %s is deleted", names(nodes), e.key)
		e.obstructNodes(history.Forgetful, 0, nodes...)()
		for _, n := range nodes {
			n.Del(e.key)
			n.Del(readersPrefix + e.key)
		}
		e.observe()
	}
}

// isShortOutage reports whether the faults are within the outage that docs/safety.md guarantees a
// lease and its Unlock will survive, which is 1.5 s with the default TTL.
func (e *episode) isShortOutage() bool {
	t := &e.trouble
	return t.until-t.from <= 1500*time.Millisecond && e.maxTTL >= redlock.DefaultTTL && !t.forgets && t.roundTrip == 0
}

// awaitCalm blocks until the faults have cleared and pending releases have had time to arrive.
func (e *episode) awaitCalm() {
	e.trouble.running.Wait()
	time.Sleep(e.trouble.roundTrip + settled)
}

func (e *episode) probeInterval() time.Duration { return e.maxTTL / 24 }

// observe records which nodes are missing the lease's key, or may lose it before the next probe.
func (e *episode) observe() {
	t := &e.trouble
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.owner == "" {
		return
	}
	for _, n := range e.nodes {
		if !holds(n, e.key, t.owner) || n.TTL(e.key) < 2*e.probeInterval() {
			t.lacked[n] = e.now()
		}
	}
}

// keptRecently returns the nodes that have stored the lease's key long enough that an earlier refusal
// must no longer count, because a round in progress retries such nodes (R9).
func (e *episode) keptRecently() []*memory.Node {
	t := &e.trouble
	t.mu.Lock()
	defer t.mu.Unlock()
	since := e.now() - e.probeInterval() - protocol.RetryInterval(e.maxTTL) - t.roundTrip - usualTrip
	return slices.DeleteFunc(slices.Clone(e.nodes), func(n *memory.Node) bool { return t.lacked[n] > max(0, since) })
}
