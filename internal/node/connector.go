package node

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"io"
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
	deadline := c.node.queue.firstDeadline(now)
	c.mu.Lock()
	defer c.mu.Unlock()
	return situation{
		state: c.state, unit: c.unit(), opening: c.usualOpening(), deadline: deadline,
		trip: time.Duration(c.node.clock.minRTT.Load()), reconnect: c.opening + reconnectTrips*c.node.RTT(),
		ttl: min(time.Duration(c.node.queue.longestTTL.Load()), c.node.cfg.MaxWait), // A job's key can last for days.
	}
}

// usualOpening returns how long the last successful dial took, up to the timeout. mu must be held.
func (c *connector) usualOpening() time.Duration { return min(c.opening, c.node.cfg.Timeout) }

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

// begin records the start of an attempt, and returns how long it may take if it is a candidate.
func (c *connector) begin() (limit time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.history.begin(clock.Now().Mono(), c.random)
	return openingTrips * min(c.unit()+c.opening, c.node.cfg.Timeout)
}

// connect opens the connection for requests.
//
// While the node is up, callers are waiting, so connect dials immediately and gives up soon. Once
// the node counts as slow, only holders are waiting, and the dial lasts for as long as they would.
func (c *connector) connect() (_ dialed, err error) {
	n := c.node
	c.enter(connecting)
	limit := openingTrips * n.cfg.Timeout
	if n.Down() != nil {
		if err := c.awaitTurn(n.ctx); err != nil {
			return dialed{}, err
		}
	}
	if isSlow(n.Down()) {
		limit = max(limit, n.cfg.MaxWait)
	}
	c.begin()
	c.dialingSince.Store(int64(clock.Now().Mono()))
	defer c.dialingSince.Store(0)
	ctx, cancel := context.WithCancel(n.ctx)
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
	opened, err := c.open(ctx, openingTrips*c.node.cfg.Timeout, nil)
	return opened.Conn, err
}

// open dials the node, gives up after limit, and records the result unless ctx is canceled. silent
// is the connection on which a reply is overdue, or nil.
func (c *connector) open(ctx context.Context, limit time.Duration, silent net.Conn) (dialed, error) {
	o, began := c.node.options, clock.Now().Mono()
	bounded, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	conn, err := Dialer(o, limit)(bounded, o.Network, o.Addr)
	took := clock.Now().Mono() - began
	isPrompt := took < c.promptly()
	c.mu.Lock()
	isOutdated := c.history.last == answered && c.history.at > began
	if err == nil {
		c.opening = took
	}
	c.mu.Unlock()
	switch {
	case errors.Is(ctx.Err(), context.Canceled), isOutdated:
	case err == nil:
		c.record(waited, took)
	case isPrompt:
		c.record(answered, 0)
	case leavesNoHandshake(o, err) && !isStalledTLSServer(silent):
		c.record(waited, 0)
	default:
		c.record(stalled, 0)
	}
	return dialed{conn, began}, err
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
func isStalledTLSServer(c net.Conn) bool {
	secure, ok := c.(*tls.Conn)
	return ok && isAcknowledged(secure.NetConn())
}

// rival describes the read or write that candidates race. The zero rival is a dial.
type rival struct {
	conn      net.Conn
	headStart time.Duration // the time before the first candidate
	replicas  int           // how many replicas must confirm a write on a candidate
}

// race enters state silent. It opens one candidate after another until one answers, and then calls won.
//
// The returned function ends the race and enters state ready. It first lets a candidate in progress
// reach the age of patience. Its caller owns the winner, whose Conn is nil if no candidate has answered.
func (c *connector) race(r rival, won func()) (end func(patience time.Duration) (winner dialed)) {
	c.enter(silent)
	ctx, stop := context.WithCancel(c.node.ctx)
	winners := make(chan dialed, 1)
	// A user's Dialer may ignore its context, so only Close waits for the candidates.
	var mu sync.Mutex // makes stopping the race and delivering its winner exclusive
	var inProgress atomic.Int32
	var newest atomic.Int64 // monotonic time at which the last candidate began
	try := func(ctx context.Context, limit time.Duration) {
		defer inProgress.Add(-1)
		candidate, ok := c.tryCandidate(ctx, limit, r)
		mu.Lock()
		defer mu.Unlock()
		if ok && ctx.Err() != nil {
			_ = candidate.Close()
		} else if ok {
			winners <- candidate
			stop()
			won()
		}
	}
	c.node.cfg.Background.Go(func() {
		select {
		case <-time.After(r.headStart):
		case <-ctx.Done():
		}
		for err := c.awaitTurn(ctx); err == nil; {
			attempt, abandon := context.WithCancel(ctx)
			newest.Store(int64(clock.Now().Mono()))
			inProgress.Add(1)
			limit := c.begin()
			c.node.cfg.Background.Go(func() { try(attempt, limit) })
			expired := time.Now().Add(limit)
			err = c.awaitTurn(ctx)
			time.AfterFunc(time.Until(expired), abandon) // A last chance must not cut a slow dial short.
		}
	})
	return func(patience time.Duration) (winner dialed) {
		for range lastChances { // One may begin during the wait for the candidate before it.
			left := time.Duration(newest.Load()) + patience - clock.Now().Mono()
			if left <= 0 || inProgress.Load() == 0 {
				break
			}
			select {
			case <-time.After(left):
			case <-ctx.Done():
			}
		}
		mu.Lock()
		stop()
		close(winners)
		mu.Unlock()
		winner = <-winners
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.state = ready; winner.Conn != nil {
			c.history.overtakes++
		}
		return winner
	}
}

// tryCandidate opens a connection within limit, and waits until the node answers on it or ctx is done.
//
// Any reply to PING counts, including an error, so the candidate needs no password. A former master
// answers too, so if holders are waiting for replicas, those must confirm a write as well.
func (c *connector) tryCandidate(ctx context.Context, limit time.Duration, r rival) (_ dialed, ok bool) {
	candidate, err := c.open(ctx, limit, r.conn)
	if err != nil {
		return dialed{}, false
	}
	keep := context.AfterFunc(ctx, func() { _ = candidate.Close() })
	if _, err = io.WriteString(candidate, "*1\r\n$4\r\nPING\r\n"); err == nil {
		_, err = bufio.NewReader(candidate).ReadSlice('\n')
	}
	ok = err == nil && (r.replicas == 0 || c.isConfirmed(ctx, candidate, r.replicas))
	if ok = keep() && ok; !ok {
		_ = candidate.Close()
	}
	return candidate, ok
}

// isConfirmed reports whether the given number of replicas confirm a write on conn within half the
// timeout. It leaves conn open.
func (c *connector) isConfirmed(ctx context.Context, conn net.Conn, replicas int) bool {
	o := *c.node.options
	o.Dialer = func(context.Context, string, string) (net.Conn, error) { return borrowed{conn}, nil }
	client := Connect(ctx, &o, c.node.cfg.Timeout)
	defer client.Close()
	have, err := Replicated(ctx, client, replicas)
	if err == nil && have < replicas {
		c.record(unconfirmed, 0)
	}
	return err == nil && have >= replicas
}

// borrowed is a connection that outlives the client that uses it.
type borrowed struct{ net.Conn }

func (borrowed) Close() error { return nil }
