package redlock_test

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// hook is a go-redis hook built from functions, any of which may be nil.
type hook struct {
	process func(ctx context.Context, cmd redis.Cmder, next redis.ProcessHook) error
	dialTo  string
}

func (h hook) DialHook(next redis.DialHook) redis.DialHook {
	if h.dialTo == "" {
		return next
	}
	return func(ctx context.Context, network, _ string) (net.Conn, error) { return next(ctx, network, h.dialTo) }
}

func (h hook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	if h.process == nil {
		return next
	}
	return func(ctx context.Context, cmd redis.Cmder) error { return h.process(ctx, cmd, next) }
}

func (hook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

// rewriting returns a hook that rewrites the given command's argument at position.
func rewriting(command string, position int, change func(string) string) hook {
	return hook{process: func(ctx context.Context, cmd redis.Cmder, next redis.ProcessHook) error {
		if args := cmd.Args(); cmd.Name() == command {
			args[position] = change(fmt.Sprint(args[position]))
		}
		return next(ctx, cmd)
	}}
}

func prefixed(key string) string { return "prod:" + key }

var tracing = hook{process: func(ctx context.Context, cmd redis.Cmder, next redis.ProcessHook) error { return next(ctx, cmd) }}

const otherKeys = "works on different keys"

// A client that uses different keys from the locker is reported once in the log, even by a process that
// exits after one lock, and by Check.
func TestClientWithOtherKeys(t *testing.T) {
	onConnect := func(args ...any) func(*redis.Client, testutil.Servers) {
		return func(c *redis.Client, _ testutil.Servers) {
			c.Options().OnConnect = func(ctx context.Context, c *redis.Conn) error { return c.Do(ctx, args...).Err() }
		}
	}
	with := func(hooks ...redis.Hook) func(*redis.Client, testutil.Servers) {
		return func(c *redis.Client, _ testutil.Servers) {
			for _, h := range hooks {
				c.AddHook(h)
			}
		}
	}
	for name, test := range map[string]struct {
		change func(*redis.Client, testutil.Servers)
		want   string // expected in the warning; empty if there is none
	}{
		"plain":             {change: with()},
		"tracing":           {change: with(tracing)},
		"changes values":    {change: with(rewriting("set", 2, prefixed))},
		"panics":            {change: with(hook{process: func(context.Context, redis.Cmder, redis.ProcessHook) error { panic("no tenant") }})},
		"names connections": {change: onConnect("client", "setname", "shop")},
		"prefix for SET":    {change: with(tracing, rewriting("set", 1, prefixed)), want: "prod:"},
		"prefix for EVAL":   {change: with(rewriting("evalsha", 3, prefixed), tracing), want: "prod:"},
		"suffix":            {change: with(rewriting("set", 1, func(key string) string { return key + "@prod" })), want: "@prod"},
		"only some keys": {want: "prod:orders/", change: with(rewriting("set", 1, func(key string) string {
			return strings.Replace(key, "orders/", "prod:orders/", 1)
		}))},
		"new command": {want: "cannot see", change: with(hook{process: func(ctx context.Context, cmd redis.Cmder, next redis.ProcessHook) error {
			args := slices.Clone(cmd.Args())
			args[1] = []byte(prefixed(fmt.Sprint(args[1])))
			return next(ctx, redis.NewCmd(ctx, args...))
		}})},
		"another database": {change: onConnect("select", 3), want: "OnConnect"},
		"another address":  {change: with(hook{dialTo: "b:6379"}), want: "cannot see"},
		"another client": {want: "cannot see", change: func(c *redis.Client, servers testutil.Servers) {
			other := redis.NewClient(servers.Options("b")[0])
			c.AddHook(hook{process: func(ctx context.Context, cmd redis.Cmder, _ redis.ProcessHook) error { return other.Process(ctx, cmd) }})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := testutil.Start(t, "ab")
				client := testutil.Client(t, servers.Options("a")[0])
				open := func(log *logBook) *redlock.Locker {
					return must(redlock.NewUniversal(client, redlock.Config{Logger: log.logger()}))
				}
				var shortLog, longLog logBook
				short, long := open(&shortLog), open(&longLog)
				defer long.Close()
				test.change(client, servers) // Hooks are often added after the locker is made.
				testutil.Must(t, short.Init(t.Context()))
				mustUnlock(t, mustLock(t, short, "orders/42"))
				testutil.Must(t, short.Close())

				for range 2 {
					mustUnlock(t, mustLock(t, long, "orders/42"))
					time.Sleep(time.Minute)
					warning := must(long.Check(t.Context())).Nodes[0].Warning
					if !strings.Contains(warning, test.want) || (warning == "") != (test.want == "") {
						t.Errorf("Check warns %q, want %q", warning, test.want)
					}
				}
				for _, log := range []string{shortLog.String(), longLog.String()} {
					if strings.Count(log, otherKeys) != min(1, len(test.want)) || !strings.Contains(log, test.want) {
						t.Errorf("got the log %q, want %q once", log, test.want)
					}
				}
				time.Sleep(time.Minute)
				for _, key := range servers['a'].Keys() {
					if strings.Contains(key, "probe") {
						t.Errorf("the key %q is left", key)
					}
				}
			})
		})
	}
}

// Hooks see the values of the caller's context, but only until the call returns, because a web framework
// may then reuse the context for another request.
func TestHooksSeeTheContextOnlyDuringTheCall(t *testing.T) {
	type tenantKey struct{}
	for name, call := range map[string]func(context.Context, *redlock.Locker){
		"TryLock": func(ctx context.Context, l *redlock.Locker) { must(l.TryLock(ctx, "k")) },
		"Check":   func(ctx context.Context, l *redlock.Locker) { must(l.Check(ctx)) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := testutil.Start(t, "a")
				servers['a'].Slow(time.Millisecond, 0)
				client := testutil.Client(t, servers.Options("a")[0])
				l := must(redlock.NewUniversal(client, redlock.Config{}))
				defer l.Close()
				testutil.Must(t, testutil.Locker(t, redlock.Config{}, servers.Options("a")...).Init(t.Context()))

				tenants := make(chan any)
				client.AddHook(hook{process: func(ctx context.Context, cmd redis.Cmder, next redis.ProcessHook) error {
					if slices.Contains(cmd.Args(), "xx") {
						during := ctx.Value(tenantKey{})
						tenants <- during // blocks until the call has returned
						tenants <- ctx.Value(tenantKey{})
					}
					return next(ctx, cmd)
				}})
				call(context.WithValue(t.Context(), tenantKey{}, "acme"), l)
				if during, after := <-tenants, <-tenants; during != "acme" || after != nil {
					t.Errorf("the hook saw %v during the call and %v after it, want acme and nil", during, after)
				}
			})
		})
	}
}

// The first lock notices a hook that was added after a Check at startup.
func TestHookAddedAfterCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := testutil.Client(t, testutil.Start(t, "a").Options("a")[0])
		l := must(redlock.NewUniversal(client, redlock.Config{Logger: silent}))
		defer l.Close()
		testutil.Must(t, l.Init(t.Context()))
		must(l.Check(t.Context()))
		client.AddHook(rewriting("set", 1, prefixed))
		mustUnlock(t, mustLock(t, l, "k"))
		if got := must(l.Check(t.Context())).Nodes[0].Warning; !strings.Contains(got, "prod:") {
			t.Errorf("got the warning %q", got)
		}
	})
}

// If Redis is down at the first lock, a later call repeats the probe.
func TestKeysAreComparedAfterAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := testutil.Start(t, "a")
		o := servers.Options("a")[0]
		o.OnConnect = func(ctx context.Context, c *redis.Conn) error { return c.Select(ctx, 3).Err() }
		o.MaxRetries, o.DialerRetries = -1, 1
		var log logBook
		l := testutil.Locker(t, redlock.Config{Logger: log.logger()}, o)
		testutil.Must(t, l.Init(t.Context()))
		servers['a'].SetFault(memory.Cut)
		if _, err := l.TryLock(t.Context(), "k"); err == nil || strings.Contains(log.String(), otherKeys) {
			t.Errorf("during the outage: got %v and the log %q", err, log.String())
		}
		servers['a'].SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		mustLock(t, l, "k")
		if !strings.Contains(log.String(), otherKeys) {
			t.Errorf("got the log %q", log.String())
		}
	})
}

// NewUniversal locks through each kind of client that NewUniversalClient returns, and notices their hooks.
func TestNewUniversal(t *testing.T) {
	for name, test := range map[string]struct {
		options redis.UniversalOptions
		nodes   int
	}{
		"single":   {redis.UniversalOptions{Addrs: []string{"a:1"}}, 1},
		"failover": {redis.UniversalOptions{Addrs: []string{"s:1"}, MasterName: "main"}, 1},
		"cluster":  {redis.UniversalOptions{Addrs: []string{"shard:1"}, IsClusterMode: true}, 3},
	} {
		withSentinels(t, func(w *watched) {
			shard := w.add("shard:1")
			shard.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				if cmd != "CLUSTER" {
					return shard.Answer(c, cmd, args...)
				}
				c.WriteRaw("*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$5\r\nshard\r\n:1\r\n")
				return true
			})
			test.options.Dialer, test.options.MaintNotificationsConfig = w.dial, quiet
			client := redis.NewUniversalClient(&test.options)
			defer client.Close()
			client.AddHook(tracing)
			l := must(redlock.NewUniversal(client, patient))
			defer l.Close()
			testutil.Must(t, l.Init(t.Context()))
			mustUnlock(t, mustLock(t, l, "k"))
			health := must(l.Check(t.Context()))
			if len(health.Nodes) != test.nodes || strings.Contains(health.Nodes[0].Warning, "hook") {
				t.Errorf("%s: got %+v", name, health)
			}
			client.AddHook(rewriting("set", 1, prefixed))
			l = must(redlock.NewUniversal(client, patient))
			defer l.Close()
			for _, n := range must(l.Check(t.Context())).Nodes {
				if !strings.Contains(n.Warning, "prod:") {
					t.Errorf("%s with a prefix: got %+v", name, n)
				}
			}
		})
	}
}

// For any other client, the error says what to use.
func TestNewUniversalErrors(t *testing.T) {
	type wrapper struct{ redis.UniversalClient }
	routing := redis.NewUniversalClient(&redis.UniversalOptions{MasterName: "main", RouteRandomly: true})
	defer routing.Close()
	for _, test := range []struct {
		client redis.UniversalClient
		want   string
	}{
		{nil, "is nil"},
		{(*redis.Client)(nil), "is nil"},
		{(*redis.ClusterClient)(nil), "is nil"},
		{new(redis.Ring), "addresses of all shards to Dial"},
		{wrapper{}, "pass the *redis.Client or *redis.ClusterClient that it wraps"},
		{routing, "use a client from NewFailoverClient"},
	} {
		if _, err := redlock.NewUniversal(test.client, redlock.Config{}); err == nil || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%T: got %v, want %q", test.client, err, test.want)
		}
	}
}

// Close does not wait for a minority that hangs, nor for several round trips to healthy nodes.
func TestCloseAfterOneLock(t *testing.T) {
	for _, c := range []struct {
		rtt   time.Duration
		fault memory.Outage
	}{{time.Millisecond, memory.Hang}, {70 * time.Millisecond, memory.NoOutage}} {
		subtestInFakeTime(t, func(t *testing.T) {
			l, paths := newRemoteSite(t, 3).process(redlock.Config{NodeTimeout: 2 * time.Second}, c.rtt)
			paths[0].Begin(c.fault)
			defer paths[0].Heal()
			testutil.Must(t, testutil.Lock(t, l, "k").Unlock(t.Context()))
			began := time.Now()
			_ = l.Close()
			if took := time.Since(began); took > 200*time.Millisecond+c.rtt {
				t.Errorf("round trips of %v, %v on one node of three: Close took %v", c.rtt, c.fault, took)
			}
		})
	}
}

// On a distant node, a call has no time to wait behind another request. The comparison must not be one.
func TestComparisonDelaysNoCallOnADistantNode(t *testing.T) {
	const rtt = 300 * time.Millisecond
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		inPhases(t, 40, 10*rtt, func(t *testing.T, pause time.Duration) {
			l, _ := startNodes(t, 1).process(t, redlock.Config{Mode: mode}, rtt/2)
			for _, key := range []string{"first", "second"} {
				// In Plain mode, the first call's timeout also has to cover the handshake with Redis.
				if lease, err := l.TryLock(t.Context(), key); err == nil {
					mustUnlock(t, lease)
				} else if mode == redlock.Plain && key == "first" {
					time.Sleep(2 * rtt) // Its grant is answered and undone.
				} else {
					t.Errorf("%v, with a pause of %v: %v", mode, pause, err)
				}
				time.Sleep(pause)
			}
		})
	}
}

// A call that sends nothing leaves the comparison to the next one.
func TestKeysAreComparedAfterACanceledCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := testutil.Start(t, "a")
		testutil.Must(t, testutil.Locker(t, redlock.Config{}, servers.Options("a")...).Init(t.Context()))
		o := servers.Options("a")[0]
		o.OnConnect = func(ctx context.Context, c *redis.Conn) error { return c.Select(ctx, 3).Err() }
		var log logBook
		l := testutil.Locker(t, redlock.Config{Logger: log.logger()}, o)
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		_, _ = l.TryLock(canceled, "k")
		time.Sleep(11 * time.Second)
		mustUnlock(t, mustLock(t, l, "k"))
		if time.Sleep(time.Second); !strings.Contains(log.String(), otherKeys) {
			t.Errorf("got the log %q", log.String())
		}
	})
}

// A Check at startup reports a hook that rewrites keys, even if the node is in another zone.
func TestFirstCheckWarns(t *testing.T) {
	for _, rtt := range []time.Duration{time.Millisecond, 5 * time.Millisecond, 10 * time.Millisecond} {
		subtestInFakeTime(t, func(t *testing.T) {
			to, _ := newRemoteSite(t, 1).options(rtt)
			client := testutil.Client(t, to[0])
			client.AddHook(rewriting("set", 1, prefixed))
			l, err := redlock.NewUniversal(client, redlock.Config{Logger: slog.New(slog.DiscardHandler)})
			testutil.Must(t, err)
			defer l.Close()
			h, err := l.Check(t.Context())
			testutil.Must(t, err)
			if h.Nodes[0].Warning == "" {
				t.Errorf("round trips of %v: no warning", rtt)
			}
		})
	}
}

// A readiness probe that calls Check adds nothing to the application's traces, even while a node is down.
func TestRepeatedCheckRunsNoHooks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		options, paths := newRemoteSite(t, 3).options(time.Millisecond)
		paths[2].Begin(memory.Refusal)
		var spans atomic.Int64
		var clients []*redis.Client
		for _, o := range options {
			client := testutil.Client(t, o)
			client.AddHook(hook{process: func(ctx context.Context, cmd redis.Cmder, next redis.ProcessHook) error {
				spans.Add(1)
				return next(ctx, cmd)
			}})
			clients = append(clients, client)
		}
		l := must(redlock.New(clients, redlock.Config{Logger: silent}))
		defer l.Close()
		must(l.Check(t.Context()))
		first := spans.Swap(0)
		for range 20 {
			time.Sleep(10 * time.Second)
			must(l.Check(t.Context()))
		}
		if first == 0 || spans.Load() > 0 {
			t.Errorf("got %d spans for the first check and %d for the others, want some and none", first, spans.Load())
		}
	})
}

// Each connection may cost a TLS handshake, so the comparison uses only the client's own.
func TestComparisonOpensNoConnection(t *testing.T) {
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		for _, rtt := range []time.Duration{time.Millisecond, 180 * time.Millisecond} {
			subtestInFakeTime(t, func(t *testing.T) {
				options, _ := newRemoteSite(t, 1).options(rtt)
				var dials atomic.Int64
				dial := options[0].Dialer
				options[0].Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
					dials.Add(1)
					return dial(ctx, network, addr)
				}
				mustLock(t, testutil.Locker(t, redlock.Config{Mode: mode}, options...), "k")
				if time.Sleep(5 * time.Second); dials.Load() != 2 {
					t.Errorf("%v, round trips of %v: got %d connections, want the locker's and the client's", mode, rtt, dials.Load())
				}
			})
		}
	}
}
