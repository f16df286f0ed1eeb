package testbed

import (
	"bytes"
	"cmp"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// Tap watches the requests that clients send through the proxies. It learns when they are locking,
// and which connections belong to which lock owner, without their cooperation: every request that
// acquires, renews or releases a lock carries the owner's UUID as an argument.
//
// The zero Tap is ready to use. It is safe for concurrent use.
type Tap struct {
	mu    sync.Mutex    // guards the fields below, and the identity of each connection
	conns []*tappedConn // the open connections, oldest first
	busy  []Period
}

// Period is an interval of real time.
type Period struct{ From, Until time.Time }

// busyGap is the longest gap between two lock requests of the same busy period.
const busyGap = 250 * time.Millisecond

// Busy returns the periods in which clients sent lock requests, in order.
func (t *Tap) Busy() []Period {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.busy)
}

// Connection is a TCP connection from a client to a proxy.
type Connection struct{ Client, Proxy netip.AddrPort }

// Connections returns the open connections of the client that created a lock owner, oldest first.
func (t *Tap) Connections(owner string) (found []Connection) {
	identity := identityOf(protocol.Value(owner))
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, c := range t.conns {
		if identity != "" && c.identity == identity {
			found = append(found, Connection{Client: addrPort(c.RemoteAddr()), Proxy: addrPort(c.LocalAddr())})
		}
	}
	return found
}

// identityOf returns what the owners of one client have in common: the ID of its locker. An owner
// from another library has no such ID and stands for itself. The result is empty for a non-owner.
func identityOf(v protocol.Value) string { return cmp.Or(v.Process(), v.OwnerID()) }

// ClientOf identifies the client that created a lock owner.
func ClientOf(owner string) string { return identityOf(protocol.Value(owner)) }

func addrPort(addr net.Addr) netip.AddrPort {
	parsed, _ := netip.ParseAddrPort(addr.String()) // proxies listen on TCP
	return parsed
}

// listen returns a listener whose connections are tapped. A nil Tap returns l itself.
func (t *Tap) listen(l net.Listener) net.Listener {
	if t == nil {
		return l
	}
	return tappedListener{l, t}
}

type tappedListener struct {
	net.Listener
	tap *Tap
}

func (l tappedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &tappedConn{Conn: conn, tap: l.tap}
	l.tap.mu.Lock()
	defer l.tap.mu.Unlock()
	l.tap.conns = append(l.tap.conns, c)
	return c, nil
}

type tappedConn struct {
	net.Conn
	tap      *Tap
	scanner  ownerScanner // used only by Read
	identity string       // of the last owner sent on this connection
}

func (c *tappedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if owner := c.scanner.last(p[:n]); owner != "" {
		c.tap.record(c, owner)
	}
	return n, err
}

func (c *tappedConn) Close() error {
	c.tap.mu.Lock()
	c.tap.conns = slices.DeleteFunc(c.tap.conns, func(other *tappedConn) bool { return other == c })
	c.tap.mu.Unlock()
	return c.Conn.Close()
}

func (t *Tap) record(c *tappedConn, owner protocol.Value) {
	t.mu.Lock()
	defer t.mu.Unlock()
	c.identity = identityOf(owner)
	now := time.Now()
	if last := len(t.busy) - 1; last >= 0 && now.Sub(t.busy[last].Until) <= busyGap {
		t.busy[last].Until = now
	} else {
		t.busy = append(t.busy, Period{now, now})
	}
}

// ownerScanner finds arguments that are UUIDs in a stream of Redis commands.
type ownerScanner struct {
	tail []byte // the end of the stream so far, in case an argument is split across reads
}

const (
	ownerHeader = "$36\r\n"
	ownerLength = 36
)

// last returns the last owner that ends in the next chunk of the stream, or "".
func (s *ownerScanner) last(chunk []byte) (owner protocol.Value) {
	data := append(s.tail, chunk...)
	for rest := data; owner == ""; {
		at := bytes.LastIndex(rest, []byte(ownerHeader))
		if at < 0 {
			break
		}
		if argument := data[at+len(ownerHeader):]; len(argument) >= ownerLength {
			owner = protocol.Value(protocol.Value(argument[:ownerLength]).OwnerID())
		}
		rest = rest[:at]
	}
	keep := min(len(data), len(ownerHeader)+ownerLength-1)
	s.tail = append(data[:0], data[len(data)-keep:]...)
	return owner
}
