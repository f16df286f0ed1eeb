package memory

import (
	"context"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

// Outage is a failure mode of a [Network], as seen at the TCP level.
type Outage int

const (
	NoOutage Outage = iota
	// Refusal resets the open connections and refuses new ones.
	Refusal
	// Hang simulates a stopped server process: the kernel accepts connections, but nothing is read from
	// them.
	Hang
	// PacketLoss drops every packet. TCP retransmits them afterwards, with its own backoff.
	PacketLoss
	// DeadPath is like PacketLoss, but the open connections stay silent forever, as they do behind
	// a gateway that has lost its state.
	DeadPath
)

func (o Outage) String() string {
	return [...]string{"no outage", "refusal", "hang", "packet loss", "dead path"}[o]
}

// Network is one process's path to a server. Unlike a [Link], it models TCP retransmissions, which
// determine how soon a client can notice that an outage has ended. The zero Network is healthy and
// has no latency. It is safe for concurrent use.
type Network struct {
	// ConnectLimit is the dialer's own timeout. If it is 0, only the context limits a dial.
	ConnectLimit time.Duration

	mu     sync.Mutex // guards the fields below, and the state of each connection
	outage Outage
	rtt    time.Duration
	conns  []*tcpConn
	dials  int

	earlyWriteAt time.Time // see [Network.HasEarlyWrite]
}

// Dialer returns a dialer whose connections cross the network. server returns the server that a new
// connection reaches.
func (n *Network) Dialer(server func() *Node) Dialer {
	return func(ctx context.Context, _, _ string) (net.Conn, error) {
		if n.ConnectLimit > 0 {
			var cancel func()
			ctx, cancel = context.WithTimeout(ctx, n.ConnectLimit)
			defer cancel()
		}
		n.mu.Lock()
		n.dials++
		n.mu.Unlock()
		to := server()
		for resendAfter := time.Second; n.dropsPackets(); resendAfter *= 2 {
			select {
			case <-time.After(resendAfter):
			case <-ctx.Done():
				return nil, dialError(ctx)
			}
		}
		return n.connect(ctx, to)
	}
}

func (n *Network) dropsPackets() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.outage == PacketLoss || n.outage == DeadPath
}

// dialError returns the error that a [net.Dialer] returns when ctx is done.
func dialError(ctx context.Context) error {
	err := ctx.Err()
	if err == context.DeadlineExceeded {
		err = os.ErrDeadlineExceeded
	}
	return &net.OpError{Op: "dial", Net: "tcp", Addr: &net.TCPAddr{}, Err: err}
}

func (n *Network) connect(ctx context.Context, to *Node) (net.Conn, error) {
	c := &tcpConn{network: n}
	n.mu.Lock()
	c.link.Slow(n.rtt/2, n.rtt)
	if n.outage == Refusal {
		c.link.SetFault(Cut)
	}
	n.mu.Unlock()
	var err error
	if c.Conn, err = to.Dialer(&c.link)(ctx, "", ""); err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if c.suffer(n.outage) {
		n.conns = append(n.conns, c)
	}
	return c, nil
}

// Dials returns how many connections the process has tried to open.
func (n *Network) Dials() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.dials
}

// HasEarlyWrite reports whether an early write is still waiting for its reply. A write is early if it
// follows another one on the same connection by less than a round trip. Writes at the same instant of
// fake time count as one.
func (n *Network) HasEarlyWrite() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return time.Since(n.earlyWriteAt) < n.rtt
}

// SetRTT sets the round-trip time of all connections. Opening a connection takes one round trip.
func (n *Network) SetRTT(rtt time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rtt = rtt
	for _, c := range n.conns {
		c.link.Slow(rtt/2, rtt)
	}
}

// Reset resets the open connections. New ones are not affected.
func (n *Network) Reset() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, c := range n.conns {
		c.link.Reset()
	}
	n.conns = nil
}

// Begin starts an outage, which lasts until [Network.Heal] is called.
func (n *Network) Begin(outage Outage) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.outage = outage
	n.conns = slices.DeleteFunc(n.conns, func(c *tcpConn) bool { return !c.suffer(outage) })
}

// Heal ends the outage. A connection that has lost packets recovers at its next retransmission.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.outage = NoOutage
	for _, c := range n.conns {
		wait := untilRetransmission(c.lostAt)
		time.AfterFunc(wait, func() { c.link.SetFault(Healthy) })
		c.lostAt = time.Time{}
		c.recoversAt = time.Now().Add(wait)
	}
}

// Drain blocks until a healed network has delivered what was written, even on closed connections.
func (n *Network) Drain() {
	n.mu.Lock()
	wait := n.rtt
	for _, c := range n.conns {
		wait = max(wait, time.Until(c.recoversAt)+n.rtt)
	}
	n.mu.Unlock()

	time.Sleep(wait)
}

// untilRetransmission returns how soon Linux next resends a segment that was first lost at the given
// time, or 0 if that time is zero.
func untilRetransmission(at time.Time) time.Duration {
	if at.IsZero() {
		return 0
	}
	for timeout := 200 * time.Millisecond; at.Before(time.Now()); timeout = min(2*timeout, 2*time.Minute) {
		at = at.Add(timeout)
	}
	return time.Until(at)
}

// tcpConn is a connection across a [Network].
type tcpConn struct {
	net.Conn
	network *Network
	link    Link

	wroteAt        time.Time // the time of the latest write
	lostAt         time.Time // when the first write was lost in the current outage
	recoversAt     time.Time // when the writes lost in the previous outage are retransmitted
	discardsUnsent bool      // see [tcpConn.SetLinger]
}

// suffer applies an outage to the connection, and reports whether the connection can outlive it.
func (c *tcpConn) suffer(outage Outage) (survives bool) {
	isInFlight := time.Since(c.wroteAt) < c.link.Delay()
	if outage == PacketLoss && isInFlight && c.lostAt.IsZero() {
		c.lostAt = c.wroteAt
	}

	c.link.SetFault([...]Fault{Refusal: Cut, Hang: Hung, PacketLoss: Hung, DeadPath: BlackHole}[outage])
	return outage != Refusal && outage != DeadPath
}

func (c *tcpConn) Write(p []byte) (int, error) {
	c.network.noteWrite(c)
	return c.Conn.Write(p)
}

func (n *Network) noteWrite(c *tcpConn) {
	n.mu.Lock()
	defer n.mu.Unlock()

	now := time.Now()
	if n.outage == PacketLoss && c.lostAt.IsZero() {
		c.lostAt = now
	}
	if gap := now.Sub(c.wroteAt); gap > 0 && gap < 2*c.link.Delay() {
		n.earlyWriteAt = now
	}
	c.wroteAt = now
}

// SetLinger with 0 makes Close discard the data that awaits retransmission, as it does on a [net.TCPConn].
// It cannot recall what the kernel of a hung server has already received.
func (c *tcpConn) SetLinger(seconds int) error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.discardsUnsent = seconds == 0
	return nil
}

func (c *tcpConn) Close() error {
	err := c.Conn.Close()

	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	hasLostData := !c.lostAt.IsZero() || time.Now().Before(c.recoversAt)
	if c.discardsUnsent && hasLostData {
		c.link.Reset()
	}
	return err
}

// SyscallConn lets go-redis detect that the server has closed an idle connection.
func (c *tcpConn) SyscallConn() (syscall.RawConn, error) { return c.Conn.(syscall.Conn).SyscallConn() }
