package tap

import (
	"bufio"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"
)

// This file relays the traffic of one connection.

// Connection is a TCP connection from a client to a proxy.
type Connection struct{ Client, Proxy netip.AddrPort }

// conn is a client's connection as the proxy sees it. Two goroutines relay between the client's
// socket and a pipe, of which the proxy has the other end.
type conn struct {
	net.Conn // the proxy's end of the pipe
	inner    net.Conn
	socket   net.Conn
	tap      *Tap
	node     int
	relaying sync.WaitGroup

	transaction *request   // the commands since MULTI; used only by relayRequests
	process     func() int // the ID of the client's process, or 0

	// These fields are guarded by tap.mu.
	client       *Client  // the client that sent the latest lock request
	subscription []string // the command after which the tap stopped following the connection

	mu      sync.Mutex
	pending []exchange // the commands that await a reply, oldest first; guarded by mu
}

// exchange is what to do with the reply to a command.
type exchange struct {
	request *request // nil for most commands
	probes  int      // how many more replies follow
	last    bool     // from here on, replies do not correspond to commands
}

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
	defer c.inner.Close()
	out := bufio.NewWriterSize(c.inner, bufferSize)
	defer out.Flush()
	commands := newDecoder(flushingReader{c.socket, out})
	for {
		// The servers' own traffic, such as a cluster's bus, passes through the proxies too.
		if first, err := commands.in.Peek(1); err != nil || first[0] != '*' {
			break
		}
		command, err := commands.next()
		args := command.strings()
		if err == nil && len(args) > 0 {
			next, probes, admitted := c.inspect(args)
			if !admitted {
				return
			}
			time.Sleep(c.tap.delayOf(next.request))
			c.expect(next)
			_, _ = out.Write(commands.raw.Bytes()) // an error is sticky, and fails the next read
			for _, probe := range probes {
				_, _ = out.Write(appendCommand(out.AvailableBuffer(), probe...))
			}
			if !next.last {
				continue
			}
		} else {
			_, _ = out.Write(commands.raw.Bytes())
		}
		break
	}
	c.expect(exchange{last: true})
	if out.Flush() == nil {
		_, _ = io.Copy(c.inner, commands.in)
	}
}

// inspect decides how to forward a command. It reports false if the client is cut off.
func (c *conn) inspect(command []string) (next exchange, probes [][]string, admitted bool) {
	name := strings.ToUpper(command[0])
	r := parseRequest(name, command[1:], &c.tap.scripts)
	switch {
	case name == "MULTI":
		c.transaction = new(request)
	case name == "DISCARD" || name == "RESET":
		c.transaction = nil
	case name == "EXEC" && c.transaction != nil:
		r, c.transaction = c.transaction.withLockKeys(), nil
	case r != nil && c.transaction != nil: // a probe would become part of the transaction
		c.transaction.include(r)
		r = nil
	}
	if r != nil && !c.tap.concernsLock(r) {
		r = nil
	}
	if r != nil {
		probes = r.probes()
	}
	next = exchange{request: r, probes: len(probes), last: endsReplies(name, command[1:])}
	return next, probes, c.tap.admit(c, command, next)
}

// endsReplies reports whether the server stops sending one reply per command after this one.
func endsReplies(name string, args []string) bool {
	if name == "CLIENT" {
		return len(args) > 0 && strings.EqualFold(args[0], "REPLY")
	}
	return slices.Contains([]string{"SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE", "MONITOR", "PSYNC", "SYNC"}, name)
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
		e, c.pending = c.pending[0], c.pending[1:]
	}
	return e
}

// relayReplies forwards the server's replies, except those to probes.
func (c *conn) relayReplies() {
	defer c.inner.Close()
	defer c.socket.Close()
	out := bufio.NewWriterSize(c.socket, bufferSize)
	defer out.Flush()
	replies := newDecoder(flushingReader{c.inner, out})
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
		_, _ = out.Write(replies.raw.Bytes())
		if errors.Is(err, errProtocol) {
			break
		}
		if err != nil || e.request != nil && c.readProbes(e, reply, replies, out) != nil {
			return
		}
	}
	if out.Flush() == nil {
		_, _ = io.Copy(c.socket, replies.in)
	}
}

// readProbes reads the replies to a request's probes, and records what the request did.
func (c *conn) readProbes(e exchange, reply value, replies *decoder, out *bufio.Writer) error {
	var results []value
	for len(results) < e.probes {
		result, err := replies.next()
		if err != nil {
			return err
		}
		if result.kind == '>' {
			_, _ = out.Write(replies.raw.Bytes())
		} else {
			results = append(results, result)
		}
	}
	// Deliver the reply first, so that a hold never begins before its client can know about it.
	err := out.Flush()
	refused := e.request.setNX && reply.text != "OK" && reply.text != "1"
	if !reply.isError() && !refused {
		c.tap.record(c.node, e.request, e.request.states(results))
	}
	return err
}

// flushingReader flushes a writer before each read, which may block. Pipelined commands thus stay
// together, and none is held back.
type flushingReader struct {
	in  io.Reader
	out *bufio.Writer
}

func (f flushingReader) Read(p []byte) (int, error) {
	if err := f.out.Flush(); err != nil {
		return 0, err
	}
	return f.in.Read(p)
}
