package testbed

import (
	"context"
	"fmt"
	"net"
	"net/url"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/freeport"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/memory"
)

// Link is the network between clients and one node: a TCP proxy in this process. It is safe for
// concurrent use.
//
// The next change closes connections that may have lost bytes, because later replies would be matched to
// the wrong requests.
type Link struct {
	addr       string // the address that clients dial
	node       string // the address of the node
	dial       func(ctx context.Context, network, addr string) (net.Conn, error)
	conditions memory.Link
	tap        *tap.Tap // may be nil
	index      int      // the node's index

	mu       sync.Mutex   // guards the fields below
	fault    memory.Fault // applies while the node is running
	down     bool         // the node is dead
	listener net.Listener // nil while connections are refused
	working  sync.WaitGroup
}

// putProxy makes clients reach the node through a proxy. t may be nil.
func (n *Node) putProxy(t *tap.Tap) error {
	if n.options.TLSConfig != nil || n.options.Network == "unix" {
		return fmt.Errorf("%w: a proxy requires plain TCP, without TLS", ErrUnsupported)
	}
	port, err := freeport.Take()
	if err != nil {
		return err
	}

	n.Link = &Link{addr: localAddr(port), node: n.addr, tap: t, index: n.index, dial: n.options.Dialer}
	if n.Link.dial == nil {
		n.Link.dial = (&net.Dialer{Timeout: 5 * time.Second}).DialContext
	}
	if u, err := url.Parse(n.url); err == nil && u.Host != "" {
		u.Host = n.Link.addr
		n.url = u.String()
	} else {
		n.url = n.Link.addr
	}
	return n.Link.setDown(false)
}

// Set replaces the link's fault, including on open connections. delay is added to every round trip.
func (l *Link) Set(fault memory.Fault, delay time.Duration) error {
	return l.change(func() {
		l.fault = fault
		l.conditions.Slow(delay/2, 0) // in each direction
	})
}

// setDown makes the proxy refuse connections while its node is down. l is nil for a node without a
// proxy.
func (l *Link) setDown(down bool) error {
	if l == nil {
		return nil
	}
	return l.change(func() { l.down = down })
}

// remove stops the proxy.
func (l *Link) remove() error {
	if l == nil {
		return nil
	}
	err := l.setDown(true)
	l.working.Wait()
	return err
}

// change applies a change, and then makes the proxy accept or refuse connections accordingly.
func (l *Link) change(do func()) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	do()
	fault := l.fault
	if l.down {
		fault = memory.Cut
	}
	l.conditions.SetFault(fault)

	switch {
	case fault == memory.Cut && l.listener != nil:
		err := l.listener.Close()
		l.listener = nil
		return err
	case fault != memory.Cut && l.listener == nil:
		return retryPort(context.Background(), func() error {
			listener, err := net.Listen("tcp", l.addr)
			if err != nil {
				return err
			}
			l.listener = listener
			l.working.Go(func() { _ = l.conditions.Relay(l.tap.Listen(listener, l.index), l.dial, l.node) })
			return nil
		})
	}
	return nil
}
