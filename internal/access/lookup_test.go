package access

import (
	"context"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// While a master hangs, a dial finds its successor even if the Sentinel is unavailable for a while.
func TestDialOutlastsABrokenLookup(t *testing.T) {
	for _, downtime := range []time.Duration{0, time.Second, 5 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			var s servers
			promoted := time.Now().Add(2*time.Second + downtime)
			s.add(t, "old:6379", nil).Slow(0, time.Hour)
			sentinel := s.add(t, "sentinel:1", func(c *server.Peer, question string) {
				if time.Now().Before(promoted) {
					names("old", "1")(c, question)
				} else {
					names("new", "2")(c, question)
				}
			})
			time.AfterFunc(1100*time.Millisecond, func() {
				sentinel.SetFault(memory.Cut)
				time.Sleep(downtime)
				sentinel.SetFault(memory.Healthy)
			})
			// The lookup backs off while the Sentinel is down, so it reconnects later after a longer downtime.
			ctx, cancel := context.WithDeadline(t.Context(), promoted.Add(time.Second+min(downtime, reconnectAtLeastEvery)))
			defer cancel()
			o := Sentinels(s.options(), &redis.Options{}, []string{"sentinel:1"}, "main")
			if _, err := o.Dialer(ctx, "tcp", o.Addr); err != nil || s.reached != "new:6379" {
				t.Errorf("Sentinel down for %v: reached %q, %v", downtime, s.reached, err)
			}
		})
	}
}

// A lookup that keeps failing opens ever fewer connections.
func TestBrokenLookupBacksOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		began := time.Now()
		s.add(t, "old:6379", nil).Slow(0, time.Hour)
		sentinel := s.add(t, "sentinel:1", func(c *server.Peer, question string) {
			if time.Since(began) > 0 {
				c.WriteError("ERR out of order")
			} else {
				names("old", "1")(c, question)
			}
		})
		before := sentinel.TotalConnectionCount()
		ctx, cancel := context.WithTimeout(t.Context(), 7*time.Second)
		defer cancel()
		o := Sentinels(s.options(), &redis.Options{}, []string{"sentinel:1"}, "main")
		_, _ = o.Dialer(ctx, "tcp", o.Addr)
		if got := sentinel.TotalConnectionCount() - before; got > 5 {
			t.Errorf("got %d connections, want at most 5", got)
		}
	})
}

// A slow dial to the new master continues if only an outdated Sentinel is left to ask.
func TestBrokenLookupIgnoresAnOlderEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		s.add(t, "old:6379", nil).Slow(0, time.Hour)
		s.add(t, "new:6379", nil).Slow(0, time.Second)
		s.add(t, "stale:1", names("old", "1"))
		informed := s.add(t, "informed:1", names("new", "2"))
		time.AfterFunc(100*time.Millisecond, func() { informed.SetFault(memory.Cut) })
		ctx, cancel := context.WithTimeout(t.Context(), 6*time.Second)
		defer cancel()
		o := Sentinels(s.options(), &redis.Options{}, []string{"stale:1", "informed:1"}, "main")
		if _, err := o.Dialer(ctx, "tcp", o.Addr); err != nil {
			t.Error(err)
		}
	})
}

// While a master hangs, a dial finds its successor even if the server that answers first has missed the
// failover. Neither cluster servers nor Sentinels that deny SENTINEL MASTER report an epoch.
func TestDialOutlastsAnOutdatedServer(t *testing.T) {
	for _, epoch := range []string{"2", ""} {
		for _, promotedAfter := range []time.Duration{0, time.Second} {
			synctest.Test(t, func(t *testing.T) {
				var s servers
				promoted, oldEpoch := time.Now().Add(promotedAfter), strings.Replace(epoch, "2", "1", 1)
				s.add(t, "old:6379", nil).Slow(0, time.Hour)
				s.add(t, "stale:1", names("old", oldEpoch))
				for _, addr := range []string{"busy:1", "busy:2"} {
					s.add(t, addr, func(c *server.Peer, question string) {
						if time.Now().Before(promoted) {
							names("old", oldEpoch)(c, question)
						} else {
							names("new", epoch)(c, question)
						}
					}).Slow(0, 5*newerWithin)
				}
				ctx, cancel := context.WithDeadline(t.Context(), promoted.Add(time.Second))
				defer cancel()
				o := Sentinels(s.options(), &redis.Options{}, []string{"stale:1", "busy:1", "busy:2"}, "main")
				if _, err := o.Dialer(ctx, "tcp", o.Addr); err != nil || s.reached != "new:6379" {
					t.Errorf("epoch %q, failover after %v: reached %q, %v", epoch, promotedAfter, s.reached, err)
				}
			})
		}
	}
}

// A Sentinel that drops packets does not hold up a dial, even if the Dialer ignores its context.
func TestLookupDoesNotWaitForADialer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		s.add(t, "sentinel:1", names("new", "1"))
		o, began := s.options(), time.Now()
		dial := o.Dialer
		o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			if addr == "gone:1" {
				<-t.Context().Done()
				return nil, net.ErrClosed
			}
			return dial(ctx, network, addr)
		}
		o = Sentinels(o, &redis.Options{}, []string{"sentinel:1", "gone:1"}, "main")
		if got := s.master(t, o); got != "new:6379" || time.Since(began) > 2*newerWithin {
			t.Errorf("got %s after %v", got, time.Since(began))
		}
	})
}
