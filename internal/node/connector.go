package node

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/access"
)

// state is the state of a node's connection for requests.
type state uint8

const (
	idle       state = iota // no connection has been needed yet
	connecting              // a dial is waiting for its turn
	ready                   // a connection is open
	silent                  // a reply is overdue or a dial is pending, and a candidate may race it
	failed                  // the last dial has failed
)

// connector opens a node's connections for requests and subscriptions, including the master lookups
// that precede them. [history.nextDial] decides when. It is safe for concurrent use.
//
// When the node is silent, it is either slow, or the path to it is dead: a gateway has dropped the
// connection, or the connection goes to a former master. Starting over would cost a slow node's
// holders several round trips (R9). So the connector lets the silent connection or dial continue, and
// races a candidate against it. A candidate that answers first becomes the connection.
type connector struct {
	node *Node
	// random staggers the processes of a fleet. All nodes of a process have the same value, so that they
	// recover from a common outage together.
	random float64
	// dialingSince is the monotonic time at which [connector.connect] began to dial, or 0 if it is not dialing.
	dialingSince atomic.Int64
	// unfinished is the dial that [connector.connect] has stopped waiting for, until its next call.
	unfinished atomic.Pointer[<-chan dialResult]
	route      access.Route

	mu      sync.Mutex // guards the fields below
	state   state
	history history
	opening time.Duration // how long the last successful dial took
	changed chan struct{} // closed when the history changes; nil if nobody is waiting for that
}

// dialed is an open connection.
type dialed struct {
	net.Conn
	began time.Duration // monotonic time at which its master lookup began
}

// record adds a result to the history.
func (c *connector) record(r result, took time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r == answered && c.history.last == answered { // Nearly every batch ends here.
		return
	}
	c.history.record(clock.Now().Mono(), r, took)
	if c.changed != nil {
		close(c.changed)
		c.changed = nil
	}
}

func (c *connector) enter(s state) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.state = s
}

// Answered records that the node has replied in time on another connection, so that the sender need not
// wait before it reconnects.
func (n *Node) Answered() {
	n.connector.record(answered, 0)
	if isSlow(n.Down()) {
		select {
		case n.probeNow <- struct{}{}:
		default:
		}
	}
}

// untilDue returns the time until the next attempt is due, and a channel that is closed if the
// history changes before then.
func (c *connector) untilDue() (time.Duration, <-chan struct{}) {
	now := clock.Now()
	s := c.situation(now)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.changed == nil {
		c.changed = make(chan struct{})
	}
	return c.history.nextDial(s) - now.Mono(), c.changed
}

// untilLastChance returns the time until a waiting holder's next [situation.lastChance].
func (c *connector) untilLastChance() time.Duration {
	now := clock.Now()
	return c.situation(now).lastChance(now.Mono()) - now.Mono()
}

func (c *connector) situation(now clock.Instant) situation {
	hasHandshake := c.hasHandshake()
	deadline := c.node.queue.firstDeadline(now, hasHandshake)
	c.mu.Lock()
	defer c.mu.Unlock()
	return situation{
		state: c.state, unit: c.unit(), opening: c.usualOpening(), deadline: deadline,
		hasHandshake: hasHandshake, usesTLS: c.node.options.TLSConfig != nil,
		trip: c.trip(), reconnect: c.opening + reconnectTrips*c.node.RTT(),
		ttl: min(time.Duration(c.node.queue.longestTTL.Load()), c.node.cfg.MaxWait), // A job's key can last for days.
	}
}

// usualOpening returns how long the last successful dial took, up to the timeout. mu must be held.
func (c *connector) usualOpening() time.Duration { return min(c.opening, c.node.cfg.Timeout) }

func (c *connector) hasHandshake() bool {
	return c.node.options.TLSConfig != nil || c.route.HasHandshake(c.trip())
}

func (c *connector) trip() time.Duration { return time.Duration(c.node.clock.minRTT.Load()) }

func (c *connector) unit() time.Duration { return min(c.node.cfg.Timeout, longestUnit) }

// promptly returns the time within which a healthy node accepts or refuses a connection.
func (c *connector) promptly() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.unit()/2 + c.usualOpening()
}

// awaitTurn blocks until the next attempt is due or ctx is done.
func (c *connector) awaitTurn(ctx context.Context) error {
	for ctx.Err() == nil { // Checked first, because untilDue scans the queue, and most races end at once.
		wait, changed := c.untilDue()
		if wait <= 0 {
			break
		}
		select {
		case <-time.After(min(wait, c.unit()/2)): // A new holder may end the wait early.
		case <-changed:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// limits are the time limits of one attempt.
type limits struct {
	overdue time.Duration // a healthy server has finished its handshake by then
	connect time.Duration // for the dial, unless it is waiting for a handshake
	// handshake is for a dial that is waiting for a handshake. It is 0 if such a dial gets no extra time.
	handshake time.Duration
}

func (l limits) total() time.Duration { return max(l.connect, l.handshake) }

// begin records the start of an attempt, and returns its limits if it is a candidate.
func (c *connector) begin() limits {
	now := clock.Now()
	s := c.situation(now)
	c.mu.Lock()
	defer c.mu.Unlock()
	usual := openingTrips * min(c.unit()+c.opening, c.node.cfg.Timeout)
	limit := limits{overdue: usual, connect: usual, handshake: c.history.handshakeLimit(now.Mono(), s)}
	c.history.begin(now.Mono(), c.random)
	return limit
}

// dialResult is the result of a dial that runs on its own goroutine.
type dialResult struct {
	dialed
	err error
}

// connect opens the connection for requests.
//
// While the node is up, callers are waiting, so connect dials immediately. It fails after three timeouts,
// or after one if the server does not answer a TLS handshake. A pending handshake continues nevertheless,
// and the next call waits for it. Once the node counts as slow, only holders are waiting, and the dial
// lasts for as long as they would.
func (c *connector) connect() (dialed, error) {
	n := c.node
	waiting, giveUp := context.WithCancelCause(n.ctx)
	defer giveUp(nil)
	timeOut := func() { giveUp(context.DeadlineExceeded) }
	result := c.unfinished.Swap(nil)
	if result == nil {
		c.enter(connecting)
		if n.Down() != nil {
			if err := c.awaitTurn(n.ctx); err != nil {
				return dialed{}, err
			}
		}
		result = new(inBackground(n.ctx, func() (dialed, error) { return c.dial(timeOut) }))
	}
	if !isSlow(n.Down()) { // A dial that times out itself has a better error, so it goes first.
		defer time.AfterFunc(openingTrips*n.cfg.Timeout+c.unit()/10, timeOut).Stop()
	}
	select {
	case r := <-*result:
		return r.dialed, r.err
	case <-waiting.Done():
		c.unfinished.Store(result)
		return dialed{}, context.Cause(waiting)
	}
}

// inBackground runs dial on its own goroutine. If ctx is done before the result has been received, the
// goroutine closes the connection. Nothing waits for it, because a user's Dialer may ignore its context.
func inBackground(ctx context.Context, dial func() (dialed, error)) <-chan dialResult {
	result := make(chan dialResult)
	go func() {
		opened, err := dial()
		select {
		case result <- dialResult{opened, err}:
		case <-ctx.Done():
			if err == nil {
				_ = opened.Close()
			}
		}
	}()
	return result
}

// dial opens a connection, while candidates race it. It calls onSilence if callers should stop waiting
// for its handshake.
func (c *connector) dial(onSilence func()) (dialed, error) {
	n := c.node
	limit := c.begin()
	limit.connect = openingTrips * n.cfg.Timeout
	if isSlow(n.Down()) {
		limit.connect, onSilence = max(limit.connect, n.cfg.MaxWait), nil
	}
	c.dialingSince.Store(int64(clock.Now().Mono()))
	defer c.dialingSince.Store(0)
	ctx, cancel := context.WithCancel(access.OnSilence(n.ctx, onSilence))
	defer cancel()
	endRace := c.race(rival{}, cancel)
	own, err := c.open(ctx, limit, nil)
	var patience time.Duration
	if err != nil { // A candidate has used up its turn, so it must not fail merely because this dial has.
		patience = c.promptly()
	}
	switch winner := endRace(patience); {
	case err != nil && winner.Conn != nil:
		own, err = winner, nil
	case err != nil:
		c.enter(failed)
	case winner.Conn != nil:
		_ = winner.Close()
	}
	return own, err
}

// subscribe opens a connection for a subscription.
func (c *connector) subscribe(ctx context.Context, _, _ string) (net.Conn, error) {
	c.begin()
	opened, err := c.open(ctx, limits{connect: openingTrips * c.node.cfg.Timeout}, nil)
	return opened.Conn, err
}

// open dials the node, and records the result unless ctx is canceled. silent is the connection on which
// a reply is overdue, or nil.
func (c *connector) open(ctx context.Context, limit limits, silent net.Conn) (dialed, error) {
	o, began := c.node.options, clock.Now().Mono()
	if isStalledTLSServer(silent) && !access.Indirect(o.Addr) {
		// The silent connection will answer first, and finishing the handshake would only delay it. A master
		// lookup continues, because it may find a successor.
		limit.handshake = 0
	}
	record := func(r result, took time.Duration) {
		c.mu.Lock()
		isOutdated := c.history.last == answered && c.history.at > began
		c.mu.Unlock()
		if !isOutdated && !errors.Is(ctx.Err(), context.Canceled) {
			c.record(r, took)
		}
	}
	conn, err := c.callDialer(ctx, limit, func() { record(stalled, 0) })
	took := clock.Now().Mono() - began
	switch {
	case err == nil:
		c.mu.Lock()
		c.opening = took
		c.mu.Unlock()
		record(waited, took)
	case took < c.promptly():
		record(answered, 0)
	case (leavesNoHandshake(o, err) || c.route.IsPlain(c.trip())) && !isStalledTLSServer(silent):
		record(waited, 0)
	default:
		record(stalled, 0)
	}
	return dialed{conn, began}, err
}

// callDialer returns the result of the node's Dialer, or an error as soon as ctx is done. It calls onStall
// if it continues to wait for a handshake that is overdue.
func (c *connector) callDialer(ctx context.Context, limit limits, onStall func()) (net.Conn, error) {
	o, total := c.node.options, limit.total()
	if o.Addr == access.FailoverAddr {
		total = limit.connect // Only the deadline reveals a silent Sentinel, and go-redis's handshake ignores it.
	}
	var progress access.Progress
	bounded, cancel := context.WithTimeout(progress.Trace(access.WithRoute(ctx, &c.route, limit.connect)), total)
	defer cancel()
	result := inBackground(ctx, func() (dialed, error) {
		conn, err := Dialer(o, limit.connect)(bounded, o.Network, o.Addr)
		return dialed{Conn: conn}, err
	})
	for overdue := time.After(limit.overdue); ; {
		select {
		case r := <-result:
			return r.Conn, r.err
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-overdue:
			if limit.handshake > 0 && !progress.IsConnecting() {
				onStall()
			}
		}
	}
}

// leavesNoHandshake reports whether a dial that failed with err has cost the server nothing. Any
// Dialer may perform a handshake, so this requires an error from before the TCP connection was open.
// go-redis's failover client hides that error, but its options show whether it uses TLS.
func leavesNoHandshake(o *redis.Options, err error) bool {
	failed, _ := errors.AsType[*net.OpError](err)
	return (failed != nil && failed.Op == "dial") || (o.Addr == access.FailoverAddr && o.TLSConfig == nil)
}

// isStalledTLSServer reports whether c is a TLS connection whose requests have all reached the server's
// kernel. If a dial times out nevertheless, no packets are being dropped: the server's listen queue is
// full. A quick retry would then arrive just as the stall ends, and double the handshakes that delay
// the renewals. That cost 1,000 holders up to half of their leases.
//
// Only Linux reveals this. If packets are dropped just after the acknowledgment, a process without leases
// reconnects as slowly as after a stall.
func isStalledTLSServer(c net.Conn) bool {
	secure, ok := c.(*tls.Conn)
	return ok && isAcknowledged(secure.NetConn())
}
