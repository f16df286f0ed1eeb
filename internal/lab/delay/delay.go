// Package delay simulates the network distance to a Redis server, for benchmarks.
//
// The links of package testbed can be slowed too, but they use Go's timers, which on Linux fire up
// to a millisecond late. That would double a round trip of 1 ms.
package delay

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/relay"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// Proxy is a TCP proxy that delays all bytes equally in both directions. It does not delay opening
// a connection.
type Proxy struct {
	addr     string
	oneWay   atomic.Int64 // the delay in nanoseconds
	sent     atomic.Int64 // see TakeSent
	inFlight chan packet
	cancel   context.CancelFunc
	running  sync.WaitGroup
}

// packet is the result of one read. An empty packet closes the connection.
type packet struct {
	data []byte
	to   net.Conn
	due  time.Time
}

// Start puts a proxy in front of a Redis server that needs no password, so that a PING takes about
// roundTrip in total. The proxy runs until Close.
func Start(server string, roundTrip time.Duration) (*Proxy, error) {
	p, err := StartUncalibrated(server, 0)
	if err != nil {
		return nil, err
	}

	overhead, err := p.RoundTrip()
	if err != nil {
		p.Close()
		return nil, fmt.Errorf("ping %s: %w", server, err)
	}
	// The proxy and the server take time too, but a busy machine must not cancel the whole delay.
	p.oneWay.Store(int64(roundTrip-min(overhead, roundTrip/2)) / 2)
	return p, nil
}

// StartUncalibrated is like Start, but adds all of roundTrip. It sends no PING, so the server may use TLS.
func StartUncalibrated(server string, roundTrip time.Duration) (*Proxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	p := &Proxy{addr: listener.Addr().String(), inFlight: make(chan packet, 4096), cancel: cancel}
	p.oneWay.Store(int64(roundTrip / 2))
	p.running.Go(func() { p.deliver(ctx) })
	p.running.Go(func() {
		_ = relay.Serve(ctx, listener, new(net.Dialer).DialContext, server, func(f relay.Flow) { p.carry(ctx, f) })
	})
	return p, nil
}

// TakeSent returns how many bytes the clients have sent since the previous call.
func (p *Proxy) TakeSent() int64 { return p.sent.Swap(0) }

// Addr returns the address that clients dial.
func (p *Proxy) Addr() string { return p.addr }

// Close stops the proxy and closes its connections.
func (p *Proxy) Close() {
	p.cancel()
	p.running.Wait()
}

// RoundTrip returns the median time of several consecutive PINGs through the proxy.
func (p *Proxy) RoundTrip() (time.Duration, error) {
	const pings, pong = 15, "+PONG\r\n"
	conn, err := net.Dial("tcp", p.addr)
	if err != nil {
		return 0, err
	}
	defer conn.Close()

	reply := make([]byte, len(pong))
	var times []time.Duration
	for range pings {
		sent := time.Now()
		_ = conn.SetDeadline(sent.Add(10 * time.Second))
		if _, err := io.WriteString(conn, "*1\r\n$4\r\nPING\r\n"); err != nil {
			return 0, err
		}
		if _, err := io.ReadFull(conn, reply); err != nil {
			return 0, err
		}
		times = append(times, time.Since(sent))
		if string(reply) != pong {
			return 0, fmt.Errorf("unexpected reply %q to PING", reply)
		}
	}
	return timing.Median(times), nil
}

// carry queues the data of a flow for delivery, until its source is closed.
func (p *Proxy) carry(ctx context.Context, f relay.Flow) {
	buffer := make([]byte, 1<<16)
	for {
		n, _ := f.From.Read(buffer) // n is 0 after an error
		if f.From == f.Client {
			p.sent.Add(int64(n))
		}

		due := time.Now().Add(time.Duration(p.oneWay.Load()))
		select {
		case p.inFlight <- packet{data: bytes.Clone(buffer[:n]), to: f.To, due: due}:
		case <-ctx.Done():
			_ = f.To.Close()
			return
		}
		if n == 0 {
			return
		}
	}
}

// deliver writes each packet when it is due, until ctx is canceled.
func (p *Proxy) deliver(ctx context.Context) {
	timer := newTimer()
	defer timer.close()
	for ctx.Err() == nil {
		select {
		case next := <-p.inFlight:
			timer.sleep(time.Until(next.due))
			if len(next.data) == 0 {
				_ = next.to.Close()
				continue
			}
			_, _ = next.to.Write(next.data) // the connection's reader notices an error
		case <-ctx.Done():
		}
	}
}
