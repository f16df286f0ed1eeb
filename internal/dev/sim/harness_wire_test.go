package sim

import (
	"bytes"
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
)

// wire injects faults that affect a single dial or request between one process and one node. In
// contrast, a [memory.Link] fault affects all connections equally.
type wire struct {
	// dropsDials makes new dials hang forever, as if the address pointed to a machine that no longer
	// exists.
	dropsDials atomic.Bool
	early      *earlyWrites // shared by all wires of a simulation

	mu   sync.Mutex
	trap *trap // guarded by mu; nil if all requests pass through
}

// trap intercepts a single request.
type trap struct {
	key    string // text that the request must contain; "" matches any request
	early  bool   // only early writes match
	passes int    // number of matching requests to let through first
	// spring is called with the connection's own link before the request is written.
	spring func(connection *memory.Link)
}

// wireTo returns the process's wire to a node.
func (p *process) wireTo(n *memory.Node) *wire { return p.wires[slices.Index(p.nodes, n)] }

// disturbConnection applies a fault to one of the process's connections to n, and blocks while it lasts.
func (p *process) disturbConnection(n *memory.Node, connection *memory.Link, fault memory.Fault, lasts time.Duration) {
	p.note("a connection of process %d to %s: %s for %v", p.id, names([]*memory.Node{n}), faultNames[fault], lasts)
	p.obstructFor(n, lasts)
	connection.SetFault(fault)
	time.Sleep(lasts)
	connection.SetFault(memory.Healthy)
}

// obstructFor records that n may not reply to the process for the given time.
func (p *process) obstructFor(n *memory.Node, lasts time.Duration) {
	o := history.Obstacle{Kind: history.Silent, Node: slices.Index(p.nodes, n) + 1, Process: p.id, Span: history.Span{From: p.now()}}
	p.history.Obstruct(o)(p.now() + lasts)
}

// setTrap replaces the wire's trap; nil removes it.
func (w *wire) setTrap(t *trap) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.trap = t
}

// springs returns the trap and removes it if the request triggers it. Otherwise it returns nil.
func (w *wire) springs(request []byte, isEarly bool) *trap {
	w.mu.Lock()
	defer w.mu.Unlock()
	t := w.trap
	if t == nil || (t.early && !isEarly) || !bytes.Contains(request, []byte(t.key)) {
		return nil
	}
	t.passes--
	if t.passes >= 0 {
		return nil
	}
	w.trap = nil
	return t
}

func (w *wire) dial(ctx context.Context, n *memory.Node, process *memory.Link) (net.Conn, error) {
	if w.dropsDials.Load() {
		<-ctx.Done()
		return nil, &net.OpError{Op: "dial", Net: "memory", Err: ctx.Err()}
	}
	own := &memory.Link{}
	conn, err := n.Dialer(process, own)(ctx, "tcp", n.Name)
	if err != nil {
		return nil, err
	}
	return &wiredConn{socket: conn.(socket), wire: w, link: own}, nil
}

// earlyWrites counts the pipelines that were written while their connection was waiting for a reply.
type earlyWrites struct {
	sent atomic.Int64
	// interrupted counts how often that wait then ended with a timeout or a broken connection.
	interrupted atomic.Int64
}

// wiredConn is a connection whose requests can trigger its wire's trap. It also counts early writes.
type wiredConn struct {
	socket
	wire *wire
	link *memory.Link

	reading    atomic.Bool
	wroteEarly atomic.Bool // during the current read
}

func (c *wiredConn) Read(reply []byte) (int, error) {
	c.reading.Store(true)
	count, err := c.socket.Read(reply)
	c.reading.Store(false)

	wroteEarly := c.wroteEarly.Swap(false)
	if wroteEarly && err != nil {
		c.wire.early.interrupted.Add(1)
	}
	return count, err
}

func (c *wiredConn) Write(request []byte) (int, error) {
	isEarly := c.reading.Load() && isLockRequest(request)
	if isEarly {
		c.wroteEarly.Store(true)
		c.wire.early.sent.Add(1)
	}

	if t := c.wire.springs(request, isEarly); t != nil {
		t.spring(c.link)
	}
	return c.socket.Write(request)
}

// isLockRequest tells SET and scripts from the commands of a subscription, which is always reading.
func isLockRequest(request []byte) bool {
	request = bytes.ToLower(request)
	return bytes.Contains(request, []byte("\r\nset\r\n")) || bytes.Contains(request, []byte("\r\neval"))
}
