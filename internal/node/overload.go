package node

import (
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file slows a process down to the pace of an overloaded node (R9).
//
// Such a node executes every request, whether or not anybody still waits for it. Whatever answers a late reply with
// more requests, such as an undo, a probe or a second connection, can therefore keep the node overloaded by itself.
// A process does two things instead:
//
//   - It waits longer for each reply; see [Node.Patience].
//   - It pauses between new locks; see [Node.NextGrant]. A server takes its clients in turn, so a renewal waits
//     for one batch of every other process. Pauses keep that queue short, however large the fleet is.

const (
	// mostPatience is how many timeouts a new lock waits for one round trip at most. By default that is 3 s. A
	// lease that took longer to acquire would have no time left for its first renewal.
	mostPatience = 6

	// A pause lasts for a random time between these two numbers of timeouts, or 2 to 9 s by default. A fleet of ten
	// times the size that saturates its nodes then sees round trips of about 200 ms. Shorter pauses let them exceed
	// 400 ms, where votes need a confirmation that doubles the cost of a lock (R2). Longer ones would keep latency
	// high for more than a TTL after an overload. Pauses in proportion to every delay made the fleet oscillate.
	shortestPause, longestPause = 4, 18
	// mostStretch limits [Node.nextPause].
	mostStretch = 4
	// enoughCalm is how many batches in a row must meet no queue for an overload to be over.
	enoughCalm = 12
	// enoughForDistance is how many batches of an overload it takes to conclude that the route has become longer. A
	// queue varies, so the shortest of that many round trips contains little of it.
	enoughForDistance = 2 * enoughCalm
	// rememberFor is how many timeouts a delay is remembered. An overload is also remembered throughout a pause.
	rememberFor = 24
)

// load is what a node's recent round trips say about its queue. A delay includes any time for which this process
// was short of CPU, because more requests would make that worse too. All times are monotonic.
type load struct {
	// Only the sender's goroutine uses these fields.
	askedAt      time.Duration // when the latest round trip began
	previousTrip time.Duration // how long the one before it took
	grantedAt    time.Duration // when the last batch with a new lock ended
	pause        time.Duration // how long to pause after that batch, if the node has a queue
	isInDoubt    bool          // only the latest round trip was late, so the cause may have been a stall
	calmBatches  int           // how many batches in a row have met no queue
	batches      int           // how many batches of an overload shortestTrip covers
	shortestTrip time.Duration

	trip            atomic.Int64 // how long the latest round trip took
	heardAt         atomic.Int64 // when it ended
	route           atomic.Int64 // see [Node.learnRoute]
	overloadedUntil atomic.Int64 // see [Node.IsOverloaded]
	nextGrant       atomic.Int64 // see [Node.NextGrant]
	patientCalls    atomic.Int32 // see [Node.BePatient]
}

// Patience returns how long a new lock waits for one round trip. That is the timeout if the node is healthy, and
// grows with the delay of its latest reply.
func (n *Node) Patience() time.Duration { return n.patienceAt(clock.Now().Mono()) }

func (n *Node) patienceAt(now time.Duration) time.Duration {
	timeout := n.cfg.Timeout
	switch {
	case n.isOverloadedAt(now):
		return mostPatience * timeout
	case now-time.Duration(n.load.heardAt.Load()) > rememberFor*timeout:
		return timeout
	}
	return min(max(n.distance()+3*n.Delay(), timeout), mostPatience*timeout)
}

// ClientTimeout is like [Node.Patience] for the commands of [Node.Client], but is either the least or the most.
func (n *Node) ClientTimeout() time.Duration {
	if n.load.patientCalls.Load() > 0 || n.Patience() > n.cfg.Timeout {
		return mostPatience * n.cfg.Timeout
	}
	return n.cfg.Timeout
}

// BePatient gives the commands of [Node.Client] as much time as on an overloaded node, until done is called.
func (n *Node) BePatient() (done func()) {
	n.load.patientCalls.Add(1)
	return func() { n.load.patientCalls.Add(-1) }
}

// IsOverloaded reports whether two replies in a row have taken longer than the timeout, which a single stall does
// not cause. The node stays overloaded while it often has a queue, because it may be only the fleet's pauses that
// keep that queue short.
func (n *Node) IsOverloaded() bool { return n.isOverloadedAt(clock.Now().Mono()) }

func (n *Node) isOverloadedAt(now time.Duration) bool {
	return now < time.Duration(n.load.overloadedUntil.Load())
}

// NextGrant returns the monotonic time until which this process should ask the node for no new lock, or 0.
func (n *Node) NextGrant() time.Duration { return time.Duration(n.load.nextGrant.Load()) }

// LastTrip is like [Node.RTT], but is not capped at the timeout.
func (n *Node) LastTrip() time.Duration { return time.Duration(n.load.trip.Load()) }

// Delay returns how much of the latest round trip the node's distance does not explain.
func (n *Node) Delay() time.Duration { return n.LastTrip() - n.distance() }

// distance returns the round-trip time without a queue. It returns 0 if the node has never answered in time, as
// for a process that starts during an overload.
func (n *Node) distance() time.Duration {
	if trip := max(n.MinRTT(), time.Duration(n.load.route.Load())); trip <= n.cfg.Timeout {
		return trip
	}
	return 0
}

// learnRoute lets the distance grow during an overload. A route that has become longer would otherwise look like a
// queue for ever.
func (n *Node) learnRoute(now time.Duration) {
	l, trip := &n.load, n.LastTrip()
	l.route.Store(min(l.route.Load(), int64(trip)))
	if !n.isOverloadedAt(now) {
		l.batches = 0
		return
	}

	if l.batches == 0 || trip < l.shortestTrip {
		l.shortestTrip = trip
	}
	l.batches = (l.batches + 1) % enoughForDistance
	if l.batches == 0 {
		l.route.Store(int64(l.shortestTrip))
	}
}

// recordTrip is called whenever data arrives on the connection for requests, so perhaps several times per round trip.
func (n *Node) recordTrip() {
	l := &n.load
	now, askedAt := clock.Now().Mono(), time.Duration(n.askedAt.Load())
	if askedAt != l.askedAt {
		l.askedAt = askedAt
		l.previousTrip = n.LastTrip()
	}
	l.trip.Store(int64(now - askedAt))
	l.heardAt.Store(int64(now))
}

// judgeLoad decides whether the node is overloaded, and whether to pause, after it has answered a batch that covered
// count keys. now is the current time.
func (s *sender) judgeLoad(now time.Duration, batch []pending, count int) {
	n, l, timeout := s.node, &s.node.load, s.node.cfg.Timeout

	if !s.transport.wait.answered { // The batch needed no round trip.
		return
	}
	n.learnRoute(now)

	// A full batch is sized to take a quarter of the timeout by itself; see adaptLimit.
	ownTime := timeout / 4 * time.Duration(min(count, s.limit)) / time.Duration(s.limit)
	hasQueue := n.Delay()-ownTime > timeout/4

	hasGrant := slices.ContainsFunc(batch, func(p pending) bool { return p.Op == protocol.Grant })
	if hasGrant {
		l.grantedAt = now
		l.pause = n.nextPause()
	}

	isOverloaded := n.recordQueue(now, hasQueue)
	l.isInDoubt = !isOverloaded && n.LastTrip() > timeout && l.previousTrip <= timeout

	// Even the first late grant starts a pause, or a whole fleet would ask once more before it knew. If the cause was
	// a stall, the prompt reply to the grant's undo ends that pause.
	mustPause := hasQueue && (isOverloaded || (hasGrant && n.LastTrip() > timeout))
	if mustPause {
		// The two round trips are for the lease's confirmation and release.
		l.nextGrant.Store(int64(l.grantedAt + 2*n.LastTrip() + l.pause))
	} else {
		n.endPause(now)
	}
}

// nextPause returns how long to pause after the grant that has just been answered.
//
// If that grant was late although it followed a pause, the usual pauses are too short for this fleet, so the next one
// grows with the delay. Ten times the saturating load, with 1 s of work per lock, otherwise loses 1 to 3% of its leases.
func (n *Node) nextPause() time.Duration {
	unit := min(n.cfg.Timeout, connection.LongestUnit)
	pause := shortestPause*unit + rand.N((longestPause-shortestPause)*unit)
	if n.NextGrant() == 0 {
		return pause
	}

	lateness := float64(n.LastTrip()) / float64(n.cfg.Timeout)
	return time.Duration(float64(pause) * min(max(lateness, 1), mostStretch))
}

// recordQueue records whether a batch that has ended at now has met a queue, and returns [Node.IsOverloaded].
func (n *Node) recordQueue(now time.Duration, hasQueue bool) (isOverloaded bool) {
	l, timeout := &n.load, n.cfg.Timeout
	wasOverloaded := n.isOverloadedAt(now)
	if !hasQueue {
		l.calmBatches++
		if wasOverloaded && l.calmBatches >= enoughCalm {
			l.overloadedUntil.Store(0)
			return false
		}
		return wasOverloaded
	}

	l.calmBatches = 0
	begins := !wasOverloaded && min(l.previousTrip, n.LastTrip()) > timeout
	if begins {
		n.cfg.Logger.Warn("redlock: node is answering slowly, so this process pauses between locks", "node", n.addr,
			"round_trip", n.LastTrip().Round(10*time.Millisecond))
	}
	if begins || wasOverloaded {
		l.overloadedUntil.Store(int64(now + max(rememberFor*timeout, l.pause+mostPatience*timeout)))
	}
	return begins || wasOverloaded
}

// endPause lets new locks through again, and wakes the calls that are pausing.
func (n *Node) endPause(now time.Duration) {
	wasPausing := time.Duration(n.load.nextGrant.Swap(0)) > now
	if l := n.cfg.Listener; wasPausing && l != nil {
		l.PauseEnded()
	}
}
