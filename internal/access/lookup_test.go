package access

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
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
// failover. Cluster servers and Sentinels that deny SENTINEL MASTER report no epoch, so they reveal only a
// failover that happens during the dial.
func TestDialOutlastsAnOutdatedServer(t *testing.T) {
	for epoch, delays := range map[string][]time.Duration{"2": {0, time.Second}, "": {time.Second}} {
		for _, promotedAfter := range delays {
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

// assignsSlotsTo answers CLUSTER SLOTS with one shard, whose master is host.
func assignsSlotsTo(host string) func(*server.Peer, string) {
	return func(c *server.Peer, _ string) {
		c.WriteRaw(fmt.Sprintf("*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$%d\r\n%s\r\n:6379\r\n", len(host), host))
	}
}

// dialFor dials a node for at most limit.
func dialFor(t *testing.T, o *redis.Options, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	c, err := o.Dialer(ctx, "tcp", o.Addr)
	if err == nil {
		_ = c.Close()
	}
	return err
}

// slowTo makes the connection to addr take d, like a TLS handshake with a busy server.
func slowTo(o *redis.Options, delays map[string]time.Duration) *redis.Options {
	dial := o.Dialer
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		select {
		case <-time.After(delays[addr]):
		case <-ctx.Done():
		}
		if end, ok := ctx.Deadline(); ok && !time.Now().Before(end) { // as a net.Dialer does, even before ctx is done
			return nil, context.DeadlineExceeded
		} else if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		return dial(ctx, network, addr)
	}
	return o
}

// A slow dial to a cluster's new master continues if the server that named it becomes unreachable.
func TestClusterDialOutlastsItsInformant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		s.add(t, "stale:1", assignsSlotsTo("old"))
		informed := s.add(t, "informed:1", assignsSlotsTo("new"))
		time.AfterFunc(100*time.Millisecond, func() { informed.SetFault(memory.Cut) })
		o := slowTo(s.options(), map[string]time.Duration{"old:6379": time.Hour, "new:6379": time.Second, "stale:1": time.Millisecond})
		began := time.Now()
		if err := dialFor(t, Cluster(o, []string{"stale:1", "informed:1"})[0], 10*time.Second); err != nil {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

// A dial to a healthy master is not abandoned for one that two partitioned servers still report.
func TestClusterDialIsNotOutvoted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		s.add(t, "informed:1", assignsSlotsTo("new"))
		s.add(t, "stale:1", assignsSlotsTo("old"))
		s.add(t, "stale:2", assignsSlotsTo("old"))
		const ms = time.Millisecond
		o := slowTo(s.options(), map[string]time.Duration{"old:6379": time.Hour, "new:6379": 5 * ms, "stale:1": ms, "stale:2": ms})
		began := time.Now()
		if err := dialFor(t, Cluster(o, []string{"informed:1", "stale:1", "stale:2"})[0], 10*time.Second); err != nil {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

// Giving up on one of the cluster's servers costs one more handshake, rather than one with every other
// server, or one after every retry.
func TestClusterServerIsReplacedByOne(t *testing.T) {
	for name, c := range map[string]struct {
		master  string // It hangs.
		refuses bool   // whether the server "bad" refuses connections
	}{
		"hung master": {master: "bad"},
		"dead server": {master: "busy", refuses: true},
	} {
		t.Run(name, func(t *testing.T) {
			most := int64(0)
			for range 40 { // The bad server is not always among the first three.
				synctest.Test(t, func(t *testing.T) {
					var s servers
					addrs := []string{"bad:6379"}
					for i := range mostLearned - 1 {
						addrs = append(addrs, fmt.Sprint("server:", i))
						s.add(t, addrs[i+1], assignsSlotsTo(c.master))
					}

					var opened atomic.Int64
					o := s.options()
					dial := o.Dialer
					o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
						opened.Add(1)
						return dial(ctx, network, addr)
					}
					o = slowTo(o, map[string]time.Duration{c.master + ":6379": time.Hour})
					if c.refuses {
						o = refusing(o, "bad:6379")
					}

					_ = dialFor(t, Cluster(o, addrs)[0], 10*time.Second)
					most = max(most, opened.Load())
				})
			}
			if most > askAtOnce {
				t.Errorf("one dial opened %d connections, want at most %d", most, askAtOnce)
			}
		})
	}
}

// SENTINEL REMOVE followed by SENTINEL MONITOR, which some operators use to replace a master, resets the epoch.
func TestDialFollowsAResetEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		replaced := time.Now().Add(time.Second)
		addrs := []string{"sentinel:1", "sentinel:2", "sentinel:3"}
		for _, addr := range addrs {
			s.add(t, addr, func(c *server.Peer, question string) {
				if time.Now().Before(replaced) {
					names("old", "7")(c, question)
				} else {
					names("new", "0")(c, question)
				}
			})
		}
		o := slowTo(s.options(), map[string]time.Duration{"old:6379": time.Hour})
		if err := dialFor(t, Sentinels(o, &redis.Options{}, addrs, "main"), 10*time.Second); err != nil {
			t.Errorf("%v after the master was replaced: %v", time.Since(replaced), err)
		}
	})
}

// refusing makes addr refuse connections.
func refusing(o *redis.Options, refused string) *redis.Options {
	dial := o.Dialer
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		if addr == refused {
			return nil, syscall.ECONNREFUSED
		}
		return dial(ctx, network, addr)
	}
	return o
}

// A Sentinel that restarts from its initial configuration does not overrule those that know a higher epoch.
func TestDialIgnoresOneRevertedSentinel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		began := time.Now()
		s.add(t, "sentinel:1", names("new", "7"))
		s.add(t, "sentinel:2", names("new", "7"))
		s.add(t, "sentinel:3", func(c *server.Peer, question string) {
			if time.Since(began) < 600*time.Millisecond {
				names("new", "7")(c, question)
			} else {
				names("old", "0")(c, question)
			}
		})
		o := refusing(slowTo(s.options(), map[string]time.Duration{"new:6379": time.Second, "sentinel:3": time.Millisecond}), "old:6379")
		err := dialFor(t, Sentinels(o, &redis.Options{}, []string{"sentinel:1", "sentinel:2", "sentinel:3"}, "main"), 10*time.Second)
		if took := time.Since(began); err != nil || took > 1100*time.Millisecond {
			t.Errorf("after %v: %v", took, err)
		}
	})
}

// A Sentinel that was slow but has answered is no longer silent.
func TestAnsweredLookupIsNotSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s servers
		s.add(t, "slow:1", names("new", "1"))
		o := slowTo(s.options(), map[string]time.Duration{"slow:1": time.Second, "unreachable:1": time.Hour})
		dial := o.Dialer
		o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			if f, _ := ctx.Value(onSilenceKey{}).(func()); f != nil && addr == "slow:1" {
				defer time.AfterFunc(500*time.Millisecond, f).Stop() // as openTLS does
			}
			return dial(ctx, network, addr)
		}
		var calls atomic.Int64
		ctx, cancel := context.WithTimeout(OnSilence(t.Context(), func() { calls.Add(1) }), 10*time.Second)
		defer cancel()
		o = Sentinels(o, &redis.Options{}, []string{"slow:1", "unreachable:1"}, "main")
		c, err := o.Dialer(ctx, "tcp", o.Addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		synctest.Wait()
		if n := calls.Load(); n > 0 {
			t.Errorf("got %d reports of silence for a dial that succeeded", n)
		}
	})
}

// While one Sentinel still names the master with the highest epoch, the dial stays with that master, even if
// the others are stale or have reverted to their first configuration.
func TestDialIgnoresAnOutdatedMajority(t *testing.T) {
	for _, third := range []string{"stale", "reverts"} {
		for _, old := range []string{"accepts", "refuses", "hangs"} {
			t.Run(third+"/"+old, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var s servers
					began := time.Now()
					reverts := func(c *server.Peer, q string) {
						if time.Since(began) < 600*time.Millisecond {
							names("new", "7")(c, q)
						} else {
							names("old", "0")(c, q)
						}
					}
					s.add(t, "sentinel:1", names("new", "7"))
					s.add(t, "sentinel:2", reverts)
					if third == "stale" {
						s.add(t, "sentinel:3", names("old", "6"))
					} else {
						s.add(t, "sentinel:3", reverts)
					}
					delays := map[string]time.Duration{"new:6379": time.Second, "sentinel:2": 5 * time.Millisecond, "sentinel:3": 10 * time.Millisecond}
					if old == "hangs" {
						delays["old:6379"] = time.Hour
					}
					o := slowTo(s.options(), delays)
					if old == "refuses" {
						o = refusing(o, "old:6379")
					}
					o = Sentinels(o, &redis.Options{}, []string{"sentinel:1", "sentinel:2", "sentinel:3"}, "main")
					ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
					defer cancel()
					c, err := o.Dialer(ctx, "tcp", o.Addr)
					if err == nil {
						_ = c.Close()
					}
					if took := time.Since(began); err != nil || s.reached != "new:6379" || took > 1100*time.Millisecond {
						t.Errorf("reached %q after %v: %v", s.reached, took, err)
					}
				})
			})
		}
	}
}
