package connection

import (
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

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
