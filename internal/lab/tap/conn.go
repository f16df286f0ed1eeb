package tap

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/stale"
)

// This file relays the traffic of one connection.

// Connection is a TCP connection from a client to a proxy.
type Connection struct{ Client, Proxy netip.AddrPort }

// conn is a client's connection as the proxy sees it. Its goroutines relay between the client's
// socket and a pipe, of which the proxy has the other end.
type conn struct {
	net.Conn // the proxy's end of the pipe
	inner    net.Conn
	socket   net.Conn
	tap      *Tap
	node     int
	relaying sync.WaitGroup

	process func() int    // the ID of the client's process, or 0
	resp3   atomic.Bool   // the client has sent HELLO 3, and the server has not rejected it
	extra   chan []string // the tap's own commands; see [conn.send]
	done    chan struct{} // closed when the client has stopped sending

	writing     sync.Mutex    // guards the fields in this group
	out         *bufio.Writer // writes to inner
	transaction *request      // the commands since MULTI
	database    string        // the argument of SELECT, or "" for database 0
	opaque      bool          // the tap has stopped following the connection

	// These fields are guarded by tap.mu.
	client       *Client  // the client that sent the latest lock request
	subscription []string // the latest command that subscribed, or made the connection opaque

	mu      sync.Mutex
	pending []exchange // the commands that await a reply, oldest first; guarded by mu
}

// exchange is what to do with the reply to a command.
type exchange struct {
	request *request        // nil for most commands
	probes  int             // how many more replies follow
	last    bool            // from here on, replies do not correspond to commands
	hidden  bool            // the command is the tap's own
	hello3  bool            // the command asks for RESP3
	stale   *stale.Exchange // edits the reply, if it is not nil

	// In RESP3, a command such as SUBSCRIBE gets either an error or one push per channel, named after it.
	name          string
	confirmations int
}

// maxExtra is how many of the tap's own commands can be queued for a connection.
const maxExtra = 256

func (c *conn) LocalAddr() net.Addr  { return c.socket.LocalAddr() }
func (c *conn) RemoteAddr() net.Addr { return c.socket.RemoteAddr() }

func (c *conn) addresses() Connection {
	client, _ := netip.ParseAddrPort(c.RemoteAddr().String()) // proxies listen on TCP
	proxy, _ := netip.ParseAddrPort(c.LocalAddr().String())
	return Connection{client, proxy}
}

// Close closes the connection, after delivering the replies that were already written to it.
func (c *conn) Close() error {
	err := c.Conn.Close()
	_ = c.socket.SetWriteDeadline(time.Now().Add(time.Second)) // a paused client does not read
	c.relaying.Wait()
	c.tap.forget(c)
	return err
}

// relayRequests forwards the client's commands, and adds probes to those that concern locks.
func (c *conn) relayRequests() {
	defer close(c.done)
	defer c.inner.Close()
	defer c.flush()

	commands := newDecoder(flushingReader{c.socket, c.flush})
	for {
		follows, admitted := c.forward(nextCommand(commands))
		if !admitted {
			return
		}
		if !follows {
			break
		}
	}

	// The tap cannot follow the rest, so it passes through unchanged.
	if c.flush() == nil {
		_, _ = io.Copy(c.inner, commands.in)
	}
}

// nextCommand returns the next command, and the bytes that it consumed. args is nil if they are not a command.
func nextCommand(commands *decoder) (args []string, raw []byte) {
	// The servers' own traffic, such as a cluster's bus, passes through the proxies too.
	if first, err := commands.in.Peek(1); err != nil || first[0] != '*' {
		return nil, nil
	}

	if command, err := commands.next(); err == nil {
		args = command.strings()
	}
	return args, commands.raw.Bytes()
}

// forward writes a command with what the tap adds to it. args is empty if raw is not a command. It reports
// whether the tap can still follow the connection, and false for admitted if the client is cut off.
func (c *conn) forward(args []string, raw []byte) (follows, admitted bool) {
	c.writing.Lock()
	defer c.writing.Unlock()

	next := exchange{last: true}
	var probes [][]string
	if len(args) > 0 {
		next, probes, admitted = c.inspect(args)
		if !admitted {
			return false, false
		}
	}

	isScript := next.name == "EVAL" || next.name == "EVALSHA"
	if isScript && len(args) > 2 && c.transaction == nil {
		next.stale = c.intercept(args[2:])
		if next.stale != nil {
			c.writeHidden(next.stale.Before...)
		}
	}

	c.expect(next)
	_, _ = c.out.Write(raw) // an error is sticky, and fails the next read
	for _, probe := range probes {
		_, _ = c.out.Write(appendCommand(c.out.AvailableBuffer(), probe...))
	}
	c.opaque = next.last
	return !c.opaque, true
}

// writeHidden writes commands whose replies the client does not see. c.writing must be held.
func (c *conn) writeHidden(commands ...[]string) {
	for _, command := range commands {
		c.expect(exchange{hidden: true})
		_, _ = c.out.Write(appendCommand(c.out.AvailableBuffer(), command...))
	}
}

func (c *conn) flush() error {
	c.writing.Lock()
	defer c.writing.Unlock()
	return c.out.Flush()
}

// send runs one of the tap's own commands between the client's. It drops the command rather than block.
func (c *conn) send(command []string) {
	select {
	case c.extra <- command:
	default:
	}
}

// relayExtra forwards the commands passed to send.
func (c *conn) relayExtra() {
	for {
		select {
		case <-c.done:
			return
		case command := <-c.extra:
			c.writing.Lock()
			if c.transaction == nil && !c.opaque {
				c.writeHidden(command)
				_ = c.out.Flush() // relayRequests gets the same error
			}
			c.writing.Unlock()
		}
	}
}

// inspect decides how to forward a command. It reports false if the client is cut off.
func (c *conn) inspect(command []string) (next exchange, probes [][]string, admitted bool) {
	name := strings.ToUpper(command[0])
	args := command[1:]
	next.name = name
	next.hello3 = c.trackSession(name, args)

	r := c.trackTransaction(name, parseRequest(name, args, &c.tap.scripts))
	if r != nil && c.tap.concernsLock(r) {
		probes = r.probes()
		next.request = r
		next.probes = len(probes)
	}

	if changesSubscriptions(name) && c.resp3.Load() && c.transaction == nil {
		next.confirmations = max(1, len(args))
	} else {
		next.last = endsReplies(name, args)
	}
	return next, probes, c.tap.admit(c, command, next)
}

// trackSession follows the connection's database and protocol. It reports whether the command asks for RESP3.
func (c *conn) trackSession(name string, args []string) (hello3 bool) {
	switch {
	case name == "RESET":
		c.database = ""
		c.resp3.Store(false)
	case name == "SELECT" && len(args) > 0:
		c.database = strings.TrimLeft(args[0], "0")
	case name == "HELLO" && len(args) > 0:
		hello3 = args[0] == "3"
		c.resp3.Store(hello3)
	}
	return hello3
}

// trackTransaction collects the requests between MULTI and EXEC. Given a command's own request, it returns
// the one that the server executes now. Either may be nil.
func (c *conn) trackTransaction(name string, r *request) *request {
	switch {
	case name == "MULTI":
		c.transaction = new(request)
	case name == "DISCARD" || name == "RESET":
		c.transaction = nil
	case name == "EXEC" && c.transaction != nil:
		r = c.transaction.withLockKeys()
		c.transaction = nil
	case r != nil && c.transaction != nil: // a probe would become part of the transaction
		c.transaction.include(r)
		return nil
	}
	return r
}

// endsReplies reports whether the server stops sending one reply per command after this one.
func endsReplies(name string, args []string) bool {
	if name == "CLIENT" {
		return len(args) > 0 && strings.EqualFold(args[0], "REPLY")
	}
	return changesSubscriptions(name) || name == "MONITOR" || name == "PSYNC" || name == "SYNC"
}

func changesSubscriptions(name string) bool {
	return slices.Contains([]string{"SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE"}, name)
}

func (c *conn) expect(e exchange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pending = append(c.pending, e)
}

// oldest removes the oldest exchange. A server may also send an error without being asked.
func (c *conn) oldest() (e exchange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.pending) > 0 {
		e = c.pending[0]
		c.pending = c.pending[1:]
	}
	return e
}

// confirm removes the oldest exchange if a push is the last one that it awaits.
func (c *conn) confirm(push value) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.pending) == 0 || len(push.items) == 0 {
		return
	}
	if e := &c.pending[0]; e.confirmations > 0 && strings.EqualFold(push.items[0].text, e.name) {
		e.confirmations--
		if e.confirmations == 0 {
			c.pending = c.pending[1:]
		}
	}
}

// relayReplies forwards the server's replies, except those to the tap's own commands.
func (c *conn) relayReplies() {
	defer c.inner.Close()
	defer c.socket.Close()
	out := bufio.NewWriterSize(c.socket, bufferSize)
	defer out.Flush()

	replies := newDecoder(flushingReader{c.inner, out.Flush})
	for {
		first, err := replies.in.Peek(1)
		if err != nil {
			return
		}
		var e exchange
		if first[0] != '>' { // a RESP3 push is not a reply
			e = c.oldest()
		}
		if e.last {
			break
		}

		reply, err := replies.next()
		if errors.Is(err, errProtocol) {
			_, _ = out.Write(replies.raw.Bytes())
			break
		}
		if err != nil || c.deliver(e, reply, replies, out) != nil {
			return
		}
	}

	if out.Flush() == nil {
		_, _ = io.Copy(c.socket, replies.in)
	}
}

// deliver handles the value that replies has just returned.
func (c *conn) deliver(e exchange, reply value, replies *decoder, out *bufio.Writer) (err error) {
	if reply.kind == '>' {
		c.confirm(reply)
	}
	if e.hello3 && reply.isError() {
		c.resp3.Store(false)
	}

	// Record a request before its client gets the reply. Otherwise the client could renew or release a key
	// that the ledger does not know yet.
	encoded := replies.raw.Bytes()
	var pushes []byte
	if e.request != nil {
		encoded = bytes.Clone(encoded) // Reading the probes overwrites it.
		pushes, err = c.readProbes(e, reply, replies)
	}
	if e.stale != nil { // last, so that holds are recorded in the order in which they were granted
		encoded = appendValue(nil, edited(e.stale, reply))
	}

	if !e.hidden {
		_, _ = out.Write(encoded) // an error is sticky, and fails the next flush
	}
	if e.request == nil {
		return nil
	}

	_, _ = out.Write(pushes)
	return cmp.Or(err, out.Flush()) // A hold may have begun, and its client should know before a fault hits it.
}

// readProbes reads the replies to a request's probes, and records what the request did. It returns any RESP3
// pushes that have arrived in between.
func (c *conn) readProbes(e exchange, reply value, replies *decoder) (pushes []byte, _ error) {
	var results []value
	for len(results) < e.probes {
		result, err := replies.next()
		if err != nil {
			return pushes, err
		}
		if result.kind == '>' {
			pushes = append(pushes, replies.raw.Bytes()...)
		} else {
			results = append(results, result)
		}
	}

	refused := e.request.setNX && reply.text != "OK" && reply.text != "1"
	if !reply.isError() && !refused {
		c.tap.record(c.node, e.request, e.request.states(results))
	}
	return pushes, nil
}

// flushingReader flushes a writer before each read, which may block. Pipelined commands thus stay
// together, and none is held back.
type flushingReader struct {
	in    io.Reader
	flush func() error
}

func (f flushingReader) Read(p []byte) (int, error) {
	if err := f.flush(); err != nil {
		return 0, err
	}
	return f.in.Read(p)
}
