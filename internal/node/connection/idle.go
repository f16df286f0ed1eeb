package connection

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file detects that the server has closed an idle connection, where go-redis cannot: on Windows, and
// if a custom Dialer's connection has no socket.
//
// A command that is written to such a connection fails, and nobody can tell whether it was executed. A release
// is then resent, and assumes that its first copy deleted the key, even if the node has lost its data.

// goRedisPeeks reports whether go-redis peeks at the socket before each command.
var goRedisPeeks = slices.Contains([]string{"linux", "android", "darwin", "ios", "freebsd", "netbsd", "openbsd"}, runtime.GOOS)

// errClosedWhileIdle means that a round trip failed before any of it was sent.
var errClosedWhileIdle = fmt.Errorf("the idle connection was closed: %w", io.EOF)

// watchedConn is a connection that always has a read in progress, and so learns when it is closed. That read
// returns the start of the next reply. Interrupting it instead would close some tunnels, and a PING
// would cost a round trip.
//
// Calls to Read and beginRoundTrip must not overlap.
type watchedConn struct {
	net.Conn
	ahead  *readAhead // nil before the first read, and after one has failed
	buffer [4 << 10]byte

	mu       sync.Mutex // guards the fields below, and orders changes to Conn's read deadline
	deadline time.Time  // the caller's read deadline
	isLifted bool       // Conn has no read deadline, because nobody is waiting for ahead
}

// readAhead is a read in the background. Its result is valid once done is closed.
type readAhead struct {
	done chan struct{}
	data []byte // what Read has not returned yet
	err  error
}

func (c *watchedConn) Read(p []byte) (int, error) {
	n, err := c.read(p)
	if err == nil && c.ahead == nil {
		c.startReadAhead()
	}
	return n, err
}

func (c *watchedConn) read(p []byte) (int, error) {
	ahead := c.ahead
	if ahead == nil {
		return c.Conn.Read(p)
	}

	// Not every connection applies a deadline to a read that is already in progress.
	var isIgnored <-chan time.Time
	if deadline := c.restoreDeadline(); !deadline.IsZero() {
		isIgnored = time.After(max(time.Until(deadline), 0) + LateRead)
	}
	select {
	case <-ahead.done:
	case <-isIgnored:
		return 0, os.ErrDeadlineExceeded
	}

	n := copy(p, ahead.data)
	ahead.data = ahead.data[n:]
	if len(ahead.data) > 0 {
		return n, nil
	}

	c.ahead = nil
	if n == 0 && nodeerr.IsTimeout(ahead.err) { // That may have been the deadline of an earlier call.
		return c.Conn.Read(p)
	}
	return n, ahead.err
}

func (c *watchedConn) startReadAhead() {
	c.liftDeadline()

	ahead := &readAhead{done: make(chan struct{})}
	c.ahead = ahead
	go func() { // Closing the connection ends the read.
		defer close(ahead.done)
		n, err := c.Conn.Read(c.buffer[:])
		ahead.data, ahead.err = c.buffer[:n], err
	}()
}

func (c *watchedConn) liftDeadline() {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.isLifted = true
	_ = c.Conn.SetReadDeadline(time.Time{})
}

func (c *watchedConn) restoreDeadline() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.isLifted = false
	_ = c.Conn.SetReadDeadline(c.deadline)
	return c.deadline
}

func (c *watchedConn) SetReadDeadline(t time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.deadline = t
	if c.isLifted {
		return nil
	}
	return c.Conn.SetReadDeadline(t)
}

func (c *watchedConn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

// beginRoundTrip calls write to send the start of a round trip, while no replies are outstanding. It returns
// errClosedWhileIdle if the server cannot have received any of it.
func (c *watchedConn) beginRoundTrip(write func() (int, error)) (int, error) {
	if c.isUnusable() {
		return 0, errClosedWhileIdle
	}

	// The connection may have been closed too recently for the read to notice. A failed write alone proves
	// nothing, because a tunnel may report no progress although it has passed the data on.
	n, err := write()
	if n == 0 && nodeerr.IsHangUp(err) && c.awaitHangUp() {
		return 0, errClosedWhileIdle
	}
	return n, err
}

// isUnusable reports whether an idle connection has failed, or has received data that nobody asked for.
func (c *watchedConn) isUnusable() bool {
	if c.ahead == nil {
		return false
	}

	select {
	case <-c.ahead.done:
		return len(c.ahead.data) > 0 || c.ahead.err != nil
	default:
		return false
	}
}

// awaitHangUp reports whether the read in progress finds the connection closed, without any reply.
func (c *watchedConn) awaitHangUp() bool {
	if c.ahead == nil {
		return false
	}

	select {
	case <-c.ahead.done:
		return len(c.ahead.data) == 0 && nodeerr.IsHangUp(c.ahead.err)
	case <-time.After(LateRead):
		return false
	}
}

// idleRetrier is a go-redis hook that gives a command a new connection if the idle one was closed, as
// go-redis itself does after a peek. The command is still sent only once.
type idleRetrier struct{}

// ProcessHook implements [redis.Hook].
func (idleRetrier) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		err := next(ctx, cmd)
		if !errors.Is(err, errClosedWhileIdle) {
			return err
		}

		cmd.SetErr(nil)
		return next(ctx, cmd)
	}
}

// ProcessPipelineHook implements [redis.Hook].
func (idleRetrier) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, cmds []redis.Cmder) error {
		err := next(ctx, cmds)
		if !errors.Is(err, errClosedWhileIdle) {
			return err
		}

		for _, cmd := range cmds {
			cmd.SetErr(nil)
		}
		return next(ctx, cmds)
	}
}

// DialHook implements [redis.Hook].
func (idleRetrier) DialHook(next redis.DialHook) redis.DialHook { return next }
