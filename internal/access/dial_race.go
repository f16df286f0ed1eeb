package access

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// This file dials the addresses of a node that has several.

// DialInOrder returns a connection to the first of addrs that accepts one, if any, and the error for each
// address before it. An unresponsive address could use up ctx's entire deadline, so after the hedge delay the
// later addresses are dialed too. Their connections are used only if all earlier addresses fail.
func DialInOrder(ctx context.Context, addrs []string, hedge time.Duration, dial dialFunc) (net.Conn, []error) {
	if len(addrs) == 1 {
		conn, err := dial(ctx, addrs[0])
		if err != nil {
			return nil, []error{err}
		}
		return conn, nil
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	race := &dialRace{
		addrs:      addrs,
		dial:       dial,
		cancel:     cancel,
		handshakes: newAnyOf(ctx, len(addrs)),
		began:      time.Now(),
		hedge:      hedge,
		limit:      ConnectLimit(ctx),
	}

	var errs []error
	late := time.After(hedge)
	for i := range addrs {
		race.startUpTo(ctx, i+1)
		current := race.started[i]
		select {
		case <-late:
			race.startUpTo(ctx, len(addrs))
			<-current.done
		case <-current.done:
		}

		if current.err == nil {
			race.abandonAfter(i)
			routeOf(ctx).hasBlockedName.Store(false)
			routeOf(ctx).hasOvertaken.Store(current.hasOvertaken.Load())
			return current.conn, errs
		}
		errs = append(errs, current.err)
	}
	return nil, errs
}

type dialFunc func(ctx context.Context, addr string) (net.Conn, error)

// dialRace holds the state of one call to [DialInOrder].
type dialRace struct {
	addrs      []string
	dial       dialFunc
	cancel     context.CancelFunc // aborts the dials in progress
	handshakes *anyOf             // reports a hung TLS handshake only once no other dial is promising
	began      time.Time
	hedge      time.Duration  // the timeout for one round trip
	limit      time.Duration  // the result of [ConnectLimit]
	started    []*pendingDial // in the order of addrs
}

// pendingDial is a dial to one address. Its result is valid once done is closed.
type pendingDial struct {
	earlier []*pendingDial // the dials to the addresses before it
	servers sync.Map       // the set of IP addresses and ports with which it has started a TLS handshake

	done         chan struct{}
	conn         net.Conn
	err          error
	hasOvertaken atomic.Bool // it has stopped waiting for an earlier dial's handshake
}

// awaitTurn blocks until every dial before d that has reached the same server has failed, d may overtake it, or
// ctx is done.
//
// A node's addresses often lead to one server, as a host name and its IP address do. If the first dial is only
// queuing behind a fleet's handshakes, a second handshake would double that queue, and cost the fleet its leases (R9).
// But a router that chooses by SNI can lead two names to different servers, of which only the first one hangs.
func (r *dialRace) awaitTurn(ctx context.Context, d *pendingDial, server string) error {
	for _, e := range d.earlier {
		if _, isSame := e.servers.Load(server); !isSame {
			continue
		}

		routeOf(ctx).hasBlockedName.Store(true)
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-mayOvertake(ctx):
			d.hasOvertaken.Store(true)
		case <-e.done:
			if e.err == nil {
				return errNeedlessDial
			}
		}
	}

	d.servers.Store(server, true)
	return ctx.Err()
}

type overtakeKey struct{}

// OvertakeAfter returns a context for a dial whose later addresses wait at most d from now for the handshake of an
// earlier one.
func OvertakeAfter(ctx context.Context, d time.Duration) context.Context {
	return context.WithValue(ctx, overtakeKey{}, time.Now().Add(d))
}

// mayOvertake returns a channel that is ready once a dial may overtake an earlier one, or nil if it never may.
func mayOvertake(ctx context.Context) <-chan time.Time {
	if at, ok := ctx.Value(overtakeKey{}).(time.Time); ok {
		return time.After(time.Until(at))
	}
	// The earlier address has been shown to hang. Subscriptions and health checks give up too soon to find that out.
	if routeOf(ctx).hasOvertaken.Load() {
		return time.After(0)
	}
	return nil
}

var errNeedlessDial = errors.New("an earlier address has reached the same server")

// startUpTo starts dialing those of the first count addresses that have not been dialed yet.
func (r *dialRace) startUpTo(ctx context.Context, count int) {
	for i := len(r.started); i < count; i++ {
		d := &pendingDial{earlier: r.started, done: make(chan struct{})}
		r.started = append(r.started, d)
		go r.run(ctx, d, r.addrs[i])
	}
}

func (r *dialRace) run(ctx context.Context, d *pendingDial, addr string) {
	defer close(d.done)

	ctx, onResult := r.handshakes.Add(ctx)
	ctx = beforeHandshake(ctx, func(ctx context.Context, server string) error { return r.awaitTurn(ctx, d, server) })
	d.conn, d.err = r.dial(ctx, addr)
	onResult(d.err == nil)

	if d.err != nil || r.limit <= 0 {
		return
	}

	// A hung handshake at an earlier address must not hold up this connection. A slow node's limit is as long as
	// a lease, so an address that has been overtaken gets only the usual three timeouts from the start of the race.
	limit := r.limit
	if d.hasOvertaken.Load() {
		limit = min(limit, 3*r.hedge)
	}
	time.AfterFunc(limit-time.Since(r.began), r.cancel)
}

// abandonAfter cancels the dials after the winner, waits for them, and closes their connections.
func (r *dialRace) abandonAfter(winner int) {
	r.cancel()
	for _, d := range r.started[winner+1:] {
		<-d.done
		if d.err == nil {
			_ = d.conn.Close()
		}
	}
}
