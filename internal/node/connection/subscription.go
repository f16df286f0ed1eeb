package connection

import (
	"context"
	"math/rand/v2"
	"net"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file keeps subscriptions out of the way of the connection for requests, on which leases depend (R9).
//
// When one process loses its connections, its whole fleet may have, and the server performs their handshakes
// one at a time. If dials involve a handshake, a subscription therefore waits for two things:
//
//   - The connection for requests works again, so that the fleet's renewals come first.
//   - A random delay has passed, in proportion to how long that connection had to queue. Otherwise the fleet
//     would stall the server again, just when its leases have the least time left.
//
// A process that has met no queue has no delay. But it cannot tell a queue from a dial that hangs for another
// reason, such as a proxy that holds it until a running server is reachable again. Until it has resubscribed,
// its callers poll, and have no place in a key's queue.

const (
	// staggerFactor is how much longer a fleet takes to open one subscription each than it took to
	// reconnect. With 2, chance bursts made renewals overdue, and the candidates for those stalled the server.
	staggerFactor = 4
	// longestQueue bounds the delay after a hang. Leases are not guaranteed to survive a longer queue of handshakes.
	longestQueue = 6 * time.Second
)

// Purpose is what a subscription is for. A fleet opens them in this order.
type Purpose int

const (
	OwnChannels    Purpose = iota // the process's own channels
	ReadersChannel                // the channel that all readers share
)

// subscriptionGate is what a connector knows about when a subscription may be opened.
type subscriptionGate struct {
	isServing bool          // the connection for requests has answered, and is not suspected of being broken
	dialedAt  time.Duration // the [Dialed.Began] of the last connection that has answered
	period    time.Duration // how long the fleet gets for the subscriptions of each purpose
	firstAt   time.Duration // this process's random turn in the first period
}

func (g subscriptionGate) turnAt(p Purpose) time.Duration {
	return g.firstAt + time.Duration(p)*g.period
}

// stagger postpones the turns after a new connection has needed took to answer or fail. random is in [0, 1).
func (g *subscriptionGate) stagger(now, took time.Duration, s situation, random float64) {
	unqueued := s.fastest + reconnectTrips*s.trip + s.unit/4
	if took <= unqueued {
		return
	}

	period := staggerFactor * min(took-unqueued, longestQueue)
	if now < g.turnAt(ReadersChannel) { // The fleet is still as large as the earlier queue has shown.
		period = max(period, g.period)
	}
	g.period = period
	g.firstAt = now + time.Duration(random*float64(period))
}

// RecordServed records that the connection for requests has answered a batch. dialedAt is its [Dialed.Began],
// and queued is how long it may have queued behind handshakes.
func (c *Connector) RecordServed(dialedAt, queued time.Duration) {
	c.mu.Lock()
	before := c.gate
	c.mu.Unlock()

	isNew := dialedAt != before.dialedAt
	if isNew {
		c.StaggerSubscriptions(queued)
	} else if before.isServing { // Nearly every batch ends here.
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.gate.isServing = true
	c.gate.dialedAt = dialedAt
	c.notifyLocked()
}

// StaggerSubscriptions delays subscriptions in proportion to how long a connection has had to queue. The delay
// begins now.
func (c *Connector) StaggerSubscriptions(queued time.Duration) {
	now := clock.Now()
	s := c.situation(now)
	took := min(queued, c.route.SinceFailover()) // Waiting for a new master is not queuing at it.

	c.mu.Lock()
	defer c.mu.Unlock()
	c.gate.stagger(now.Mono(), took, s, rand.Float64())
}

// RecordLate records that a batch that began at the given monotonic time has exceeded the timeout. Its time
// does not count toward the delay. Otherwise all processes whose turns have come meanwhile would dial at once.
func (c *Connector) RecordLate(began time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.gate.turnAt(ReadersChannel) > began {
		c.gate.firstAt += clock.Now().Mono() - began
	}
}

// RequireAnswer makes subscriptions wait until the connection for requests next answers, because it may be broken.
func (c *Connector) RequireAnswer() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.gate.isServing = false
}

// SubscriptionTurn says when a subscription may be opened.
type SubscriptionTurn struct {
	NeedsAnswer bool            // the connection for requests must answer first
	Delay       time.Duration   // how much of the delay is left
	Changed     <-chan struct{} // is closed when it is worth asking again
}

// IsDue reports whether the connection may be opened now.
func (t SubscriptionTurn) IsDue() bool { return !t.NeedsAnswer && t.Delay == 0 }

// SubscriptionTurn returns when a subscription may be opened.
func (c *Connector) SubscriptionTurn(p Purpose) SubscriptionTurn {
	if !c.hasHandshake() {
		return SubscriptionTurn{}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	return SubscriptionTurn{
		NeedsAnswer: !c.gate.isServing,
		Delay:       max(0, c.gate.turnAt(p)-clock.Now().Mono()),
		Changed:     c.changedLocked(),
	}
}

// DialSubscription opens a connection for a subscription. No candidate races it, and its handshake gets no
// extra time.
func (c *Connector) DialSubscription(ctx context.Context, _, _ string) (net.Conn, error) {
	// When a subscription ends, go-redis dials again with a canceled context, which a Dialer may ignore.
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	c.setSubscribing(clock.Now().Mono())
	conn, err := c.callDialer(ctx, limits{connect: OpeningTrips * c.cfg.Timeout}, nil)
	leavesHandshake := nodeerr.IsTimeout(err) && !leavesNoHandshake(c.cfg.Options, err)
	if !leavesHandshake {
		c.setSubscribing(0)
	}
	return conn, err
}

func (c *Connector) setSubscribing(since time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.history.subscribing = since
	c.notifyLocked()
}
