package connection

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// timeoutCounter counts the reads that time out.
type timeoutCounter struct {
	net.Conn
	timeouts atomic.Int32
}

func (c *timeoutCounter) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if nodeerr.IsTimeout(err) {
		c.timeouts.Add(1)
	}
	return n, err
}

// Only a busy process interrupts the background read. Either way, replies, deadlines and a close get through.
func TestWatchedConn(t *testing.T) {
	for name, c := range map[string]struct {
		busyDelay  time.Duration // In fake time, nothing waits in the run queue.
		interrupts int32
	}{
		"not busy": {time.Second, 0},
		"busy":     {0, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, server := net.Pipe()
				defer client.Close()
				counter := &timeoutCounter{Conn: client}
				watched := &watchedConn{Conn: counter, busyDelay: c.busyDelay}

				read := func() (string, error) {
					synctest.Wait()
					_ = watched.SetReadDeadline(time.Now().Add(time.Second))
					p := make([]byte, 16)
					n, err := watched.Read(p)
					return string(p[:n]), err
				}
				expect := func(reply string) {
					t.Helper()
					time.AfterFunc(time.Millisecond, func() { _, _ = io.WriteString(server, reply) })
					if got, err := read(); got != reply || err != nil {
						t.Fatalf("got %q, %v, want %q", got, err, reply)
					}
				}

				expect("first")
				expect("second")
				if got := counter.timeouts.Load(); got != c.interrupts {
					t.Errorf("got %d interrupted reads, want %d", got, c.interrupts)
				}

				began := time.Now()
				if _, err := read(); !nodeerr.IsTimeout(err) || time.Since(began) != time.Second {
					t.Errorf("without a reply: got %v after %v", err, time.Since(began))
				}
				expect("late")

				_ = server.Close()
				synctest.Wait()
				if !watched.isUnusable() {
					t.Error("the close was not noticed")
				}
			})
		})
	}
}

// After the server has closed an idle connection, a command or a pipeline is sent once, on a new connection.
func TestClosedIdleConnectionIsReplaced(t *testing.T) {
	for name, increment := range map[string]func(context.Context, *redis.Client) *redis.IntCmd{
		"command": func(ctx context.Context, c *redis.Client) *redis.IntCmd { return c.Incr(ctx, "count") },
		"pipeline": func(ctx context.Context, c *redis.Client) *redis.IntCmd {
			pipe := c.Pipeline()
			cmd := pipe.Incr(ctx, "count")
			_, _ = pipe.Exec(ctx) // cmd has the same error.
			return cmd
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				server := memory.New("node:6379")
				defer server.Close()
				dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
					c, err := server.Connect(ctx, network, addr)
					return &timeoutCounter{Conn: c}, err // It hides the socket from go-redis.
				}
				client := NewClient(t.Context(), &redis.Options{Addr: server.Name, Dialer: dial}, time.Second)
				defer client.Close()

				for want := int64(1); want <= 2; want++ {
					if got, err := increment(t.Context(), client).Result(); got != want || err != nil {
						t.Errorf("got %d, %v, want %d", got, err, want)
					}
					server.Reset()
					synctest.Wait()
				}
			})
		})
	}
}

// A client that is made from another's options gets that client's connections. A background read of such a
// connection would overlap with its writes, so only the innermost one may be watched.
func TestNestedConnIsWatchedOnce(t *testing.T) {
	pipe, server := net.Pipe()
	defer server.Close()
	dial := func(context.Context, string, string) (net.Conn, error) { return pipe, nil }
	first := NewClient(t.Context(), &redis.Options{Addr: "node:6379", Dialer: dial}, time.Second)
	defer first.Close()
	second := NewClient(t.Context(), first.Options(), time.Second)
	defer second.Close()

	opened, err := second.Options().Dialer(t.Context(), "tcp", "node:6379")
	if err != nil {
		t.Fatal(err)
	}
	defer opened.Close()

	inner, ok := opened.(*conn).Conn.(*conn)
	if !ok {
		t.Fatalf("the outer connection uses a %T, want the first client's connection", opened.(*conn).Conn)
	}
	if _, ok := inner.Conn.(*watchedConn); !ok {
		t.Errorf("the inner connection uses a %T, want it to be watched", inner.Conn)
	}
}
