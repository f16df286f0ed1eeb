package redlock_test

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"hash/crc32"
	"log"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Software that runs on other people's servers can let its operators choose the mode.
func ExampleMode() {
	var cfg redlock.Config
	flags := flag.NewFlagSet("service", flag.ContinueOnError)
	flags.TextVar(&cfg.Mode, "lock-mode", redlock.Fenced, "fenced or plain")
	if err := flags.Parse([]string{"-lock-mode", "plain"}); err != nil {
		log.Fatal(err)
	}
	fmt.Println(cfg.Mode)
	// Output: plain
}

func TestModeFromJSON(t *testing.T) {
	const unchanged = redlock.Mode(7)
	for _, c := range []struct {
		json  string
		want  redlock.Mode
		fails bool
	}{
		{`"fenced"`, redlock.Fenced, false},
		{`"plain"`, redlock.Plain, false},
		{`" Plain\r\n"`, redlock.Plain, false},
		{`""`, redlock.Fenced, false},
		{`0`, redlock.Fenced, false},
		{`1`, redlock.Plain, false},
		{`null`, unchanged, false},
		{`2`, unchanged, true},
		{`"plane"`, unchanged, true},
		{`true`, unchanged, true},
		{`["plain"]`, unchanged, true},
	} {
		got := unchanged
		if err := json.Unmarshal([]byte(c.json), &got); got != c.want || (err != nil) != c.fails {
			t.Errorf("%s: got %v and %v, want %v (an error: %v)", c.json, got, err, c.want, c.fails)
		}
	}
}

// Both modes survive a round trip through text, and no other value has a text that can be read back.
func TestModeRoundTrip(t *testing.T) {
	for i := range math.MaxUint8 + 1 {
		mode := redlock.Mode(i)
		valid := mode == redlock.Fenced || mode == redlock.Plain
		text, err := mode.MarshalText()
		if (err == nil) != valid || valid && string(text) != mode.String() {
			t.Errorf("marshal %v: got %q and %v", mode, text, err)
		}
		var got redlock.Mode
		if err := got.UnmarshalText([]byte(mode.String())); (err == nil) != valid || valid && got != mode {
			t.Errorf("unmarshal %v: got %v and %v", mode, got, err)
		}
	}
}

// oneKeyServer records every command that a server receives, and refuses those that a sharding proxy
// or a server with declared keys could not execute correctly.
type oneKeyServer struct {
	*memory.Node
	script *server.Peer // the peer from which scripts call commands

	mu       sync.Mutex // held during each command from a client; guards the fields below
	declared string     // the key of the running script
	seen     map[string]bool
	refused  []string
}

func watchCommands(n *memory.Node) *oneKeyServer {
	s := &oneKeyServer{Node: n, seen: make(map[string]bool)}
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		s.script = c // The last command comes from the script.
		return n.Answer(c, cmd, args...)
	})
	n.Execute([]string{"EVAL", "return redis.call('PING')", "0"})
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if c != s.script {
			s.mu.Lock()
			defer s.mu.Unlock()
		}
		if !s.allows(c == s.script, cmd, args) {
			s.refused = append(s.refused, fmt.Sprintf("%s %.60q", cmd, args))
			c.WriteError("ERR not a command on one key")
			return true
		}
		return n.Answer(c, cmd, args...)
	})
	return s
}

func (s *oneKeyServer) allows(inScript bool, cmd string, args []string) bool {
	if inScript {
		s.seen["script "+cmd] = true
		hasOneKey := cmd != "DEL" || len(args) == 1
		return slices.Contains([]string{"GET", "SET", "DEL", "PEXPIRE", "PTTL"}, cmd) && args[0] == s.declared && hasOneKey
	}
	switch cmd {
	case "HELLO", "PING", "CLIENT", "CLUSTER", "COMMAND", "QUIT": // These open a connection, and name no key.
		return true
	case "EVAL", "EVALSHA":
		s.declared = args[min(2, len(args)-1)]
		return args[1] == "1" && !strings.HasSuffix(s.declared, "}:") // A bare prefix would hide the real keys.
	case "SET":
		if len(args) == 5 && args[2] == "nx" && args[3] == "px" {
			s.seen["SET NX"] = true
			return true
		}
		return args[len(args)-1] == "xx" // a probe
	}
	s.seen[cmd] = true
	return cmd == "PTTL"
}

// Whatever a locker does in Plain mode, each command names one key, and each script touches only that key.
// Diagnostics may ask for more, but succeed if they are refused.
func TestPlainNamesOneKey(t *testing.T) {
	for _, isCluster := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 3)
			open := func() *redlock.Locker { l, _ := nodes.process(t, plain, time.Millisecond); return l }
			if isCluster {
				nodes = nodes[:1]
				open = func() *redlock.Locker { return clusterLocker(t, nodes[0]) }
			}
			var servers []*oneKeyServer
			for _, n := range nodes {
				servers = append(servers, watchCommands(n))
			}
			a, b := open(), open()
			useEveryCall(t, a, b)
			for _, fault := range []memory.Fault{memory.Cut, memory.Hung, memory.DropReplies} {
				lease := testutil.Lock(t, a, "held")
				nodes[0].SetFault(fault)
				_ = b.WithMaxWait(time.Second).Once(t.Context(), fmt.Sprint("missed ", fault), time.Hour, emptyJob)
				time.Sleep(2 * time.Second)
				nodes[0].SetFault(memory.Healthy)
				time.Sleep(3 * time.Second)
				nodes[len(nodes)-1].Restart(!isCluster)
				time.Sleep(3 * time.Second)
				mustUnlock(t, lease)
			}
			time.Sleep(2 * time.Minute)
			seen := make(map[string]bool)
			for _, s := range servers {
				s.mu.Lock()
				if len(s.refused) > 0 {
					t.Errorf("cluster %t: %s", isCluster, strings.Join(s.refused, "\n"))
				}
				maps.Copy(seen, s.seen)
				s.mu.Unlock()
			}
			want := []string{"PTTL", "SET NX", "script DEL", "script GET", "script PEXPIRE", "script PTTL", "script SET"}
			if got := slices.Sorted(maps.Keys(seen)); !slices.Equal(got, want) {
				t.Errorf("cluster %t: saw %q, want %q", isCluster, got, want)
			}
			if h, err := a.Check(t.Context()); err != nil || h.Granting() != 3 {
				t.Errorf("cluster %t: Check returned %+v and %v", isCluster, h, err)
			}
			testutil.Must(t, errorOf(a.Nodes(t.Context())))
			testutil.Must(t, errors.Join(a.SkipRestartWait(t.Context()), a.Close(), b.Close()))
		})
	}
}

// clusterLocker returns a Plain locker for a cluster whose only shard is n.
func clusterLocker(t *testing.T, n *memory.Node) *redlock.Locker {
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{n.Name}, Dialer: n.Connect})
	t.Cleanup(func() { _ = client.Close() })
	l := must(redlock.NewCluster(client, plain))
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// useEveryCall makes every call that Plain mode supports, on free keys and on busy ones.
func useEveryCall(t *testing.T, a, b *redlock.Locker) {
	ctx := t.Context()
	lease := must(a.TryLockAll(ctx, "k"))
	testutil.Must(t, lease.Extend(ctx))
	_ = lease.Wanted()
	if held, _ := errors.AsType[*redlock.HeldError](errorOf(b.TryLock(ctx, "k"))); held == nil || held.Owner != lease.Owner() {
		t.Errorf("TryLock got %v, want the owner %s", held, lease.Owner())
	}
	if held, _ := errors.AsType[*redlock.HeldError](errorOf(b.WithMaxWait(time.Second).Lock(ctx, "k"))); held == nil || held.Owner != lease.Owner() {
		t.Errorf("Lock got %v, want the owner %s", held, lease.Owner())
	}
	if h := must(b.Holder(ctx, "k")); h.Owner != lease.Owner() || h.Left == 0 {
		t.Errorf("got the holder %+v, want the owner %s", h, lease.Owner())
	}
	mustUnlock(t, lease)
	for _, atLeast := range []time.Duration{time.Second, time.Hour} {
		key := fmt.Sprint("job ", atLeast)
		_ = a.Once(ctx, key, atLeast, func(context.Context) error { return errors.New("failed") })
		if held, _ := errors.AsType[*redlock.HeldError](b.Once(ctx, key, atLeast, emptyJob)); held == nil || !held.Failed {
			t.Errorf("%s: got %v, want a failed job", key, held)
		}
	}
	var all sync.WaitGroup
	for i := range 40 {
		all.Go(func() {
			testutil.Must(t, []*redlock.Locker{a, b}[i%2].Do(ctx, fmt.Sprint("busy ", i%4/2), func(context.Context, *redlock.Lease) error {
				time.Sleep(60 * time.Millisecond)
				return nil
			}))
		})
	}
	all.Wait()
}

// Check's warnings recommend only what Plain mode supports and is safe with.
func TestPlainWarnings(t *testing.T) {
	for _, policy := range []string{"allkeys-lru", "volatile-lru"} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 1)
			testutil.Replicate(t, nodes[0], 1)
			nodes[0].SetInfo(map[string]string{"maxmemory": "100", "maxmemory_policy": policy})
			l, _ := nodes.process(t, plain, 0)
			warning := must(l.Check(t.Context())).Nodes[0].Warning
			advice := strings.Replace(warning, policy, "", 1)
			if !strings.Contains(advice, "noeviction") || !strings.Contains(advice, "failover") ||
				strings.Contains(advice, "volatile") || strings.Contains(advice, "Replicas") {
				t.Errorf("%s: Check warns %q, want `noeviction` and `failover`, but not `Replicas`, or `volatile` outside the policy's name", policy, warning)
			}
		})
	}
}

// shardingProxy returns an address that sends each command to one of several servers, by its first key.
func shardingProxy(t *testing.T) site {
	all := startNodes(t, 4)
	front, shards := all[0], all[1:]
	front.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		first := map[string]int{"SET": 0, "GET": 0, "MGET": 0, "PTTL": 0, "EVAL": 2, "EVALSHA": 2}
		at, hasKey := first[cmd]
		if !hasKey || len(args) <= at {
			return front.Answer(c, cmd, args...)
		}
		shards[crc32.ChecksumIEEE([]byte(args[at]))%3].Server().Dispatch(c, append([]string{cmd}, args...))
		return true
	})
	return site{front}
}

// Behind a sharding proxy, a key has one holder in either mode. Plain mode also renews, releases and shows it.
func TestShardingProxy(t *testing.T) {
	defer testutil.ClearPools() // The calls of Status wait for one connection.
	for _, mode := range []redlock.Mode{redlock.Plain, redlock.Fenced} {
		synctest.Test(t, func(t *testing.T) {
			proxy, cfg := shardingProxy(t), redlock.Config{Mode: mode, Logger: silent}
			a, _ := proxy.process(t, cfg, time.Millisecond)
			b, _ := proxy.process(t, cfg, time.Millisecond)
			operator := inspect.To([]*redis.Options{testutil.Options(proxy[0].Name, proxy[0].Connect)}, cfg, nil)
			defer operator.Close()
			var all sync.WaitGroup
			for i := range 20 {
				all.Go(func() {
					key := fmt.Sprint("orders/", i)
					lease := testutil.Lock(t, a, key)
					time.Sleep(2 * redlock.DefaultTTL)
					if err := errorOf(b.TryLock(t.Context(), key)); !errors.Is(err, redlock.ErrHeld) || lease.Err() != nil {
						t.Errorf("%v, %s: the rival got %v, and the holder has %v", mode, key, err, lease.Err())
					}
					if mode == redlock.Plain {
						if got := operator.Status(t.Context(), key).Keys[0]; got.Owner != lease.Owner() {
							t.Errorf("%s: the status is %+v", key, got.Holding)
						}
						mustUnlock(t, lease)
						mustUnlock(t, mustTryLock(t, b, key))
					}
				})
			}
			all.Wait()
		})
	}
}

// A key that was overwritten with another type of data is lost.
func TestPlainKeyIsOverwritten(t *testing.T) {
	for _, end := range []func(*redlock.Lease, context.Context) error{(*redlock.Lease).Unlock, (*redlock.Lease).Extend} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 1)
			l, _ := nodes.process(t, plain, 0)
			lease := testutil.Lock(t, l, "k")
			nodes[0].Del("k")
			nodes[0].HSet("k", "a", "b")
			if err := end(lease, t.Context()); !errors.Is(err, redlock.ErrLost) {
				t.Errorf("Unlock or Extend = %v, want ErrLost", err)
			}
		})
	}
}

// Commands are reused, and one that is never sent must not keep the result of an earlier grant.
func TestPlainRejectedConnectionGrantsNothing(t *testing.T) {
	for _, earlier := range []string{"free", "k"} {
		synctest.Test(t, func(t *testing.T) {
			nodes, link := startNodes(t, 1), &memory.Link{}
			link.Slow(10*time.Millisecond, 0)
			nodes[0].AcceptAnyLogin()
			o := testutil.Options(nodes[0].Name, nodes[0].Dialer(link))
			o.Password = "old"
			l := testutil.Locker(t, plain, o)
			rival, _ := nodes.process(t, plain, 0)
			testutil.Lock(t, rival, "k")
			_, _ = l.TryLock(t.Context(), earlier)
			nodes[0].Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				if cmd == "HELLO" || cmd == "AUTH" || cmd == "PING" || cmd == "CLIENT" {
					c.WriteError("WRONGPASS invalid username-password pair")
					return true
				}
				return nodes[0].Answer(c, cmd, args...)
			})
			link.Reset()
			time.Sleep(100 * time.Millisecond)
			if _, err := l.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
				t.Errorf("after locking %q: got %v", earlier, err)
			}
		})
	}
}

const (
	shardLoading  = "LOADING Redis is loading the dataset in memory"
	shardReadOnly = "READONLY You can't write against a read only replica."
	shardRefuses  = "ERR Connection refused"
)

// twoShards makes a server answer like a proxy with two shards, either of which can fail.
type twoShards struct {
	failed   [2]atomic.Bool
	commands atomic.Int64
}

// splitIntoShards returns the shards of n. A failed one answers with the error reply.
func splitIntoShards(n *memory.Node, reply string) *twoShards {
	s := &twoShards{}
	keyPosition := map[string]int{"SET": 0, "EVAL": 2, "EVALSHA": 2}
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if at, hasKey := keyPosition[cmd]; hasKey && at < len(args) {
			s.commands.Add(1)
			if s.failed[shardOfKey(args[at])].Load() {
				c.WriteError(reply)
				return true
			}
		}
		return n.Answer(c, cmd, args...)
	})
	return s
}

func shardOfKey(key string) int { return int(crc32.ChecksumIEEE([]byte(key)) % 2) }

// keyOnShard returns a key that begins with name and belongs to the shard.
func keyOnShard(shard int, name any) string {
	for i := 0; ; i++ {
		if key := fmt.Sprint(name, "/", i); shardOfKey(key) == shard {
			return key
		}
	}
}

// withShardFailures runs test for each kind of failure on each shard, one of which has the probe's key.
func withShardFailures(t *testing.T, test func(t *testing.T, reply string, bad, good int)) {
	for _, reply := range []string{shardLoading, shardReadOnly, shardRefuses} {
		for bad := range 2 {
			t.Run(fmt.Sprintf("%.8s on shard %d", reply, bad), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { test(t, reply, bad, 1-bad) })
			})
		}
	}
}

func TestFailedShardAffectsOnlyItsOwnKeys(t *testing.T) {
	withShardFailures(t, func(t *testing.T, reply string, bad, good int) {
		servers := startWarmNodes(t, 1)
		shards := splitIntoShards(servers[0], reply)
		l, _ := servers.tcpProcess(t, redlock.Config{Mode: redlock.Plain}, 10*time.Millisecond)
		kept := testutil.Lock(t, l, keyOnShard(good, "held"))
		testutil.Lock(t, l, keyOnShard(bad, "held"))

		shards.failed[bad].Store(true)
		for i := range 60 {
			var calls sync.WaitGroup
			calls.Go(func() {
				if _, err := l.TryLock(t.Context(), keyOnShard(bad, i)); err == nil || !strings.Contains(err.Error(), reply) {
					t.Errorf("on the failed shard, got %v", err)
				}
			})
			time.Sleep(time.Duration(i%15) * time.Millisecond)
			lease, err := l.TryLock(t.Context(), keyOnShard(good, i))
			testutil.Must(t, err)
			mustUnlock(t, lease)
			calls.Wait()
			time.Sleep(200 * time.Millisecond)
		}
		mustUnlock(t, kept)
	})
}

// Behind a proxy that routes by prefix, the failed shard may have all of the library's own keys.
func TestFailedDefaultShardLeavesOtherPrefixesUsable(t *testing.T) {
	for _, reply := range []string{shardLoading, shardReadOnly} {
		subtestInFakeTime(t, func(t *testing.T) {
			servers := startWarmNodes(t, 1)
			l, _ := servers.tcpProcess(t, plain, time.Millisecond)
			kept := testutil.Lock(t, l, "well/held")
			for range 50 {
				mustUnlock(t, testutil.Lock(t, l, "queue"))
			}

			servers[0].FailShard("q", reply)
			for i := range 60 {
				if _, err := l.TryLock(t.Context(), "queue"); err == nil {
					t.Fatal("the shard has not failed")
				}
				lease, err := l.TryLock(t.Context(), fmt.Sprint("well/", i))
				testutil.Must(t, err)
				mustUnlock(t, lease)
				time.Sleep(200 * time.Millisecond)
			}
			mustUnlock(t, kept)
		})
	}
}

// A node that was down comes back with its first working shard, even if it has undeliverable releases.
func TestFailedShardLeavesOtherKeysUsable(t *testing.T) {
	withShardFailures(t, func(t *testing.T, reply string, bad, good int) {
		servers := startWarmNodes(t, 1)
		shards := splitIntoShards(servers[0], reply)
		l, paths := servers.tcpProcess(t, redlock.Config{Mode: redlock.Plain}, time.Millisecond)
		lease := testutil.Lock(t, l.WithExpiry(time.Hour), keyOnShard(bad, "k"))

		shards.failed[bad].Store(true)
		shards.failed[good].Store(true)
		paths[0].Begin(memory.Hang)
		_ = lease.Unlock(t.Context())
		paths[0].Heal()
		time.Sleep(5 * time.Second)

		shards.failed[good].Store(false)
		testutil.Lock(t, l.WithMaxWait(20*time.Second), keyOnShard(good, "k"))

		// The release is retried for as long as its key lasts.
		time.Sleep(2 * time.Minute)
		shards.failed[bad].Store(false)
		time.Sleep(time.Second)
		if servers[0].Exists(lease.Key()) {
			t.Error("the key is still locked after its shard has recovered")
		}
	})
}

// Calls on a failed shard leave no releases to retry, whether or not the other nodes grant their locks.
func TestFailedShardDoesNotFillTheQueue(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		withShardFailures(t, func(t *testing.T, reply string, bad, _ int) {
			servers := startWarmNodes(t, nodes)
			shards := splitIntoShards(servers[0], reply)
			l, _ := servers.tcpProcess(t, redlock.Config{Mode: redlock.Plain}, 0)
			held := testutil.Lock(t, l, keyOnShard(bad, "held"))
			time.Sleep(time.Second)

			shards.failed[bad].Store(true)
			_ = held.Unlock(t.Context())
			const calls = 100
			for i := range calls {
				lease, _ := l.TryLock(t.Context(), keyOnShard(bad, i))
				_ = lease.Unlock(t.Context())
				time.Sleep(time.Millisecond)
			}
			shards.commands.Store(0)
			time.Sleep(time.Second)
			if sent := shards.commands.Load(); sent >= calls {
				t.Errorf("%d commands were sent in the second after %d calls", sent, calls)
			}

			time.Sleep(2 * redlock.DefaultTTL)
			shards.commands.Store(0)
			time.Sleep(time.Minute)
			if sent := shards.commands.Load(); sent > 0 {
				t.Errorf("%d commands were sent after every key had expired", sent)
			}
		})
	}
}

// A server that rejects every key is down: it is logged, and gets probes instead of the callers' requests.
func TestFailedServerIsNotTakenForAShard(t *testing.T) {
	for _, reply := range []string{shardLoading, shardReadOnly} {
		subtestInFakeTime(t, func(t *testing.T) {
			var log logBook
			servers := startWarmNodes(t, 1)
			shards := splitIntoShards(servers[0], reply)
			to, paths := servers.tcpOptions(time.Millisecond)
			l := testutil.Locker(t, redlock.Config{Mode: redlock.Plain, Logger: log.logger()}, to...)
			mustUnlock(t, testutil.Lock(t, l, "k"))

			shards.failed[0].Store(true)
			shards.failed[1].Store(true)
			overlappingCalls(l, 100, 1000, 0)
			commands, dials := shards.commands.Load(), paths[0].Dials()
			if commands > 100 || dials > 35 || strings.Count(log.String(), "node is down") != 1 {
				t.Errorf("1,000 calls in 10 s caused %d commands, %d dials and the log %q", commands, dials, log.String())
			}

			shards.failed[0].Store(false)
			shards.failed[1].Store(false)
			testutil.Lock(t, l.WithMaxWait(time.Second), "k")
		})
	}
}

// Releases do not pile up for a silent node that was never sent their grants.
func TestSilentNodeCollectsNoReleases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := startWarmNodes(t, 3)
		shards := splitIntoShards(servers[0], "")
		l, _ := servers.tcpProcess(t, redlock.Config{Mode: redlock.Plain}, time.Millisecond)
		mustUnlock(t, testutil.Lock(t, l, "connect"))

		servers[0].SetFault(memory.BlackHole)
		const leases = 100
		for range leases {
			lease := testutil.Lock(t, l, "k")
			time.Sleep(1500 * time.Millisecond)
			mustUnlock(t, lease)
		}
		time.Sleep(2 * time.Minute)

		shards.commands.Store(0)
		servers[0].SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		if sent := shards.commands.Load(); sent == 0 || sent > leases/5 {
			t.Errorf("the node was sent %d commands when it returned, two minutes after the last of %d leases", sent, leases)
		}
	})
}
