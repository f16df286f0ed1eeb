package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file runs overlapping calls on real servers that seem distant, so that requests are sent early.

// overlap is a process whose calls overlap. Some lock free keys, and others try a key that is always
// taken, so a reply that reaches the wrong request shows as a wrong result.
type overlap struct {
	t      *testing.T
	cfg    redlock.Config
	locker *redlock.Locker
	// neverEarly is set for Fenced nodes with replicas.
	neverEarly bool

	earlyWrites, cycles, failures atomic.Int64
}

func overlapInBothModes(t *testing.T, test func(*testing.T, *overlap)) {
	testutil.Long(t)
	t.Parallel()
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		t.Run(fmt.Sprint(mode), func(t *testing.T) {
			t.Parallel()
			test(t, newOverlap(t, mode))
		})
	}
}

func newOverlap(t *testing.T, mode redlock.Mode) *overlap {
	const ttl = 6 * time.Second
	return &overlap{t: t, cfg: redlock.Config{Mode: mode, TTL: ttl, MaxTTL: ttl, NodeTimeout: usual.NodeTimeout, Logger: slog.New(slog.DiscardHandler)}}
}

// dial opens a connection whose round trips take 20 ms.
func (o *overlap) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	var link memory.Link
	link.Slow(10*time.Millisecond, 0)
	conn, err := link.Through(new(net.Dialer).DialContext)(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	return &overlapConn{Conn: conn, earlyWrites: &o.earlyWrites}, nil
}

// overlapConn counts the writes that occur while a read is blocked.
type overlapConn struct {
	net.Conn
	isReading   atomic.Bool
	earlyWrites *atomic.Int64
}

func (c *overlapConn) Read(p []byte) (int, error) {
	c.isReading.Store(true)
	defer c.isReading.Store(false)
	return c.Conn.Read(p)
}

func (c *overlapConn) Write(p []byte) (int, error) {
	if c.isReading.Load() {
		c.earlyWrites.Add(1)
	}
	return c.Conn.Write(p)
}

// connect creates the locker. The options describe independent masters, unless there is only one.
func (o *overlap) connect(all ...*redis.UniversalOptions) {
	var masters []*redis.Client
	var err error
	for _, options := range all {
		if options.Dialer == nil {
			options.Dialer = o.dial
		}
		client := redis.NewUniversalClient(options)
		o.t.Cleanup(func() { _ = client.Close() })
		if len(all) == 1 {
			o.locker, err = redlock.NewUniversal(client, o.cfg)
		} else {
			masters = append(masters, client.(*redis.Client))
		}
	}
	if masters != nil {
		o.locker, err = redlock.New(masters, o.cfg)
	}
	testutil.Must(o.t, err)
	o.t.Cleanup(func() { _ = o.locker.Close() })
	testutil.Must(o.t, o.locker.SkipRestartWait(o.t.Context()))
}

// through makes overlapping calls before, during and after each event.
func (o *overlap) through(events ...func()) {
	const callers = 8
	for i := range callers {
		testutil.Must(o.t, o.locker.Once(o.t.Context(), fmt.Sprint(i, "/taken"), time.Hour, func(context.Context) error { return nil }))
	}

	ctx, stop := context.WithCancel(o.t.Context())
	var all sync.WaitGroup
	defer all.Wait()
	defer stop()
	for i := range callers {
		all.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				time.Sleep(time.Duration(1+3*i) * time.Millisecond)
				o.cycle(fmt.Sprint(n, "/free\r\n", i), fmt.Sprint(i, "/taken"))
			}
		})
	}

	o.awaitProgress()
	for _, event := range events {
		event()
		o.awaitProgress()
	}
	o.t.Logf("%d cycles, %d failures, %d early writes", o.cycles.Load(), o.failures.Load(), o.earlyWrites.Load())
}

func (o *overlap) cycle(free, taken string) {
	ctx := o.t.Context()
	_, refusal := o.locker.TryLock(ctx, taken)
	lease, err := o.locker.TryLock(ctx, free)
	if refusal == nil || errors.Is(err, redlock.ErrHeld) {
		o.t.Errorf("got %v for %q, and %v for %q", refusal, taken, err, free)
	}

	if err == nil && lease.Unlock(ctx) == nil && errors.Is(refusal, redlock.ErrHeld) {
		o.cycles.Add(1)
	} else {
		o.failures.Add(1)
	}
}

func (o *overlap) awaitProgress() {
	cycles, earlyWrites := o.cycles.Load()+30, o.earlyWrites.Load()+20
	testutil.Until(o.t, "calls succeed", func() bool { return o.cycles.Load() >= cycles })
	testutil.Until(o.t, "requests are sent early", func() bool { return o.neverEarly || o.earlyWrites.Load() >= earlyWrites })
}

func (o *overlap) wantNoFailures() {
	if failures := o.failures.Load(); failures > 0 {
		o.t.Errorf("%d calls failed", failures)
	}
}

// asking returns an event that sends a command to n.
func asking(t *testing.T, n *testbed.Node, command ...any) func() {
	return func() { ask(t, n, command...) }
}

func TestOverlappingCallsBehindHAProxy(t *testing.T) {
	overlapInBothModes(t, func(t *testing.T, o *overlap) {
		n := start(t, testbed.Spec{Nodes: 1}).Nodes()[0]
		o.connect(&redis.UniversalOptions{Addrs: []string{runHAProxy(t, n.Origin)}})
		o.through(asking(t, n, "SCRIPT", "FLUSH"), asking(t, n, "CLIENT", "KILL", "TYPE", "normal"), asking(t, n, "CLIENT", "PAUSE", 200))
		o.wantNoFailures()
	})
}

func TestOverlappingCallsBehindTwemproxy(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	bed := start(t, testbed.Spec{Nodes: 2})
	shard := bed.Nodes()[0]
	o := newOverlap(t, redlock.Plain)
	o.connect(&redis.UniversalOptions{Addrs: []string{runTwemproxy(t, bed, "")}})
	o.through(asking(t, shard, "SCRIPT", "FLUSH"), asking(t, shard, "CLIENT", "PAUSE", 200),
		o.wantNoFailures, asking(t, shard, "CLIENT", "KILL", "TYPE", "normal"))
}

func TestOverlappingCallsWithTLSAndRenewedCredentials(t *testing.T) {
	overlapInBothModes(t, func(t *testing.T, o *overlap) {
		files, port, signer := filepath.Join(t.TempDir(), "node"), testutil.FreePort(t), newAuthority(t)
		signer.issue(t, files)
		n := start(t, testbed.Spec{Nodes: 1, Args: []string{
			"--tls-port", port, "--tls-auth-clients", "no", "--tls-cert-file", files + ".crt", "--tls-key-file", files + ".key",
		}}).Nodes()[0]

		secure := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "localhost"}
		secure.RootCAs.AddCert(signer.Leaf)
		dialTLS := func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := o.dial(ctx, network, addr)
			if err != nil {
				return nil, err
			}
			return tls.Client(conn, secure), nil
		}

		tokens := &memory.Tokens{}
		issueToken := func(token string) {
			ask(t, n, "ACL", "SETUSER", "app", "on", "~*", "&*", "+@all", ">"+token)
			tokens.Renew(token)
		}
		issueToken("first")
		o.connect(&redis.UniversalOptions{Addrs: []string{"127.0.0.1:" + port}, Dialer: dialTLS, StreamingCredentialsProvider: tokens})
		o.through(func() { issueToken("second") }, asking(t, n, "ACL", "SETUSER", "app", "<first"), asking(t, n, "CLIENT", "KILL", "TYPE", "normal"))
		o.wantNoFailures()
	})
}

func TestOverlappingCallsWithKilledContainers(t *testing.T) {
	testutil.Slow(t)
	overlapInBothModes(t, func(t *testing.T, o *overlap) {
		bed := start(t, testbed.Spec{Kind: testbed.Docker, Nodes: 5})
		var masters []*redis.UniversalOptions
		for _, addr := range bed.Addrs() {
			masters = append(masters, &redis.UniversalOptions{Addrs: []string{addr}})
		}
		o.connect(masters...)

		kill := func(n *testbed.Node) error { return n.Kill(t.Context()) }
		restart := func(n *testbed.Node) error { return n.Start(t.Context(), testbed.Forget) }
		o.through(func() { each(t, bed, kill, 0, 1) }, func() { each(t, bed, restart, 0, 1) })
		o.wantNoFailures()
	})
}

func TestOverlappingCallsInAFailover(t *testing.T) {
	testutil.Slow(t)
	overlapInBothModes(t, func(t *testing.T, o *overlap) { o.throughFault(testbed.Sentinel, "kill:1@0s+50s") })
}

func TestOverlappingCallsInASlotMigration(t *testing.T) {
	testutil.Slow(t)
	overlapInBothModes(t, func(t *testing.T, o *overlap) { o.throughFault(testbed.Cluster, "move:1@0s+3s") })
}

// throughFault is like through, for a fault on servers with replicas.
func (o *overlap) throughFault(layout testbed.Layout, text string) {
	t := o.t
	spec := testbed.Spec{Layout: layout, Variants: []testbed.Variant{testbed.NoLogins}}
	bed := start(t, spec)
	options, servers := &redis.UniversalOptions{}, bed.Servers()
	if layout == testbed.Sentinel {
		options.MasterName = "main"
		servers = bed.Sentinels()
	}
	for _, server := range servers {
		options.Addrs = append(options.Addrs, server.Addr())
	}
	if o.cfg.Mode == redlock.Fenced {
		o.cfg.Replicas = spec.Replicas()
		o.neverEarly = true
	}
	o.connect(options)

	fault, err := testbed.ParseFault(text)
	testutil.Must(t, err)
	plan, err := bed.Plan([]testbed.Fault{fault}, time.Minute, 1)
	testutil.Must(t, err)
	o.through(func() {
		// Sentinels may need several elections, so a killed master stays down until it has been replaced.
		ctx, endFault := context.WithCancel(t.Context())
		defer endFault()

		testutil.Must(t, bed.Inject(ctx, plan, nil, func(done testbed.Injection) {
			if !done.Replaced.IsZero() {
				time.AfterFunc(3*time.Second, endFault) // Let calls use the new master while the old one is down.
			}
			if layout == testbed.Sentinel && !done.Over.IsZero() && done.Promoted.IsZero() {
				t.Error("there was no failover")
			}
		}))
		testutil.Must(t, bed.Settle(t.Context()))
	})
}
