package redlock_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests that overload slows locking down, and never stops it (R9). All processes have the default
// NodeTimeout.

// crowd is a fleet on nodes whose single thread needs scriptTime for each script. A small fleet on such slow nodes
// stands for a large one.
type crowd struct {
	lockers     []*redlock.Locker
	locks, lost atomic.Int64
	running     sync.WaitGroup
}

const scriptTime = 40 * time.Millisecond

// costOf returns a node's time for a command. The calls within a script are free.
func costOf(cmd string, args []string) time.Duration {
	isPlainGrant := cmd == "SET" && slices.Contains(args, "nx")
	isPlainPing := cmd == "SET" && slices.Contains(args, "xx")
	switch {
	case strings.HasPrefix(cmd, "EVAL"):
		return scriptTime
	case isPlainGrant:
		return scriptTime / 2
	case cmd == "PING", cmd == "HELLO", isPlainPing:
		return scriptTime / 5
	}
	return 0
}

// startCrowd connects count processes, and then slows the nodes down.
func startCrowd(t *testing.T, s lockSetup, count int) *crowd {
	var isSlow atomic.Bool
	nodes := startNodes(t, s.nodes)
	for _, n := range nodes {
		var cpu memory.CPU
		var servedAt sync.Map // by connection
		n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			if work := costOf(cmd, args); work > 0 && isSlow.Load() {
				wait := cpu.Queue(work)
				if at, _ := servedAt.Load(c); at == time.Now() { // A server runs a whole pipeline in one turn.
					wait = work
				}
				time.Sleep(wait)
				servedAt.Store(c, time.Now())
			}
			return n.Answer(c, cmd, args...)
		})
	}

	c := new(crowd)
	for i := range count {
		l, _ := nodes.process(t, s.cfg, 250*time.Microsecond)
		lease := testutil.Lock(t, l, fmt.Sprint("connect/", i))
		testutil.Must(t, lease.Extend(t.Context()))
		mustUnlock(t, lease)
		c.lockers = append(c.lockers, l)
	}

	isSlow.Store(true)
	t.Cleanup(func() {
		isSlow.Store(false)
		c.running.Wait()
		time.Sleep(time.Minute)
	})
	return c
}

// crowdCall runs work under a lock.
type crowdCall func(ctx context.Context, l *redlock.Locker, work workFunc) error

// start makes each of lockers repeat call until ctx is done. They all begin within a second.
func (c *crowd) start(ctx context.Context, lockers []*redlock.Locker, call crowdCall) {
	work := func(ctx context.Context) error {
		c.locks.Add(1)
		time.Sleep(50 * time.Millisecond)
		if errors.Is(context.Cause(ctx), redlock.ErrLost) {
			c.lost.Add(1)
		}
		return nil
	}

	for i, l := range lockers {
		c.running.Go(func() {
			time.Sleep(time.Duration(i) * time.Second / time.Duration(len(lockers)))
			for ctx.Err() == nil {
				if call(ctx, l, work) != nil {
					timing.Sleep(ctx, 10*time.Millisecond)
				}
			}
		})
	}
}

// locksDuring returns how many locks the fleet gets during the next d.
func (c *crowd) locksDuring(d time.Duration) int64 {
	before := c.locks.Load()
	time.Sleep(d)
	return c.locks.Load() - before
}

// Ten times the fleet that saturates the nodes gets most of that fleet's locks, and costs no holder its lease. The
// fleet's undos and probes must not keep the nodes overloaded, then or afterward.
func TestOverloadedFleetKeepsLocking(t *testing.T) {
	const saturating = 4
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		c := startCrowd(t, s, 10*saturating)
		holder := testutil.Lock(t, c.lockers[0], "held")
		lockOwnKey := func(ctx context.Context, l *redlock.Locker, work workFunc) error {
			return workCalls["Do"](ctx, l, fmt.Sprintf("%p", l), work)
		}

		usualLoad, endUsualLoad := context.WithCancel(t.Context())
		c.start(usualLoad, c.lockers[:saturating], lockOwnKey)
		time.Sleep(time.Second)
		usual := c.locksDuring(10 * time.Second)

		overload, endOverload := context.WithCancel(t.Context())
		c.start(overload, c.lockers[saturating:], lockOwnKey)
		time.Sleep(10 * time.Second)
		if got := c.locksDuring(30*time.Second) / 3; got < usual*7/10 {
			t.Errorf("the overloaded fleet got %d locks in 10s, want at least 70%% of %d", got, usual)
		}
		if lost := c.lost.Load(); lost > 0 || holder.Err() != nil {
			t.Errorf("%d new leases were lost, and the old one has ended with %v; want none lost", lost, holder.Err())
		}

		endOverload()
		endUsualLoad()
		time.Sleep(redlock.DefaultTTL)
		var slow []*redlock.Locker
		for _, l := range c.lockers {
			ctx, cancel := context.WithTimeout(t.Context(), 10*scriptTime)
			lease, err := l.TryLock(ctx, fmt.Sprintf("afterward/%p", l))
			cancel()
			if errors.Is(err, context.DeadlineExceeded) {
				slow = append(slow, l)
				continue
			}
			testutil.Must(t, err)
			mustUnlock(t, lease)
		}

		// In about one run in a hundred, a late grant at the end of the overload makes its process pause for longer.
		if len(slow) > 1 {
			t.Errorf("%d processes were still slow one TTL after the overload, want at most one", len(slow))
		}
		for _, l := range slow {
			mustUnlock(t, mustTryLock(t, l, "later"))
		}
	})
}

// If the work is long, it takes a larger fleet to saturate the nodes, and the usual pauses cannot hold that fleet back.
func TestLargeFleetPausesForLonger(t *testing.T) {
	testutil.Long(t)
	synctest.Test(t, func(t *testing.T) {
		c := startCrowd(t, lockSetup{nodes: 3, cfg: redlock.Config{Logger: silent}}, 100)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		c.start(ctx, c.lockers, func(ctx context.Context, l *redlock.Locker, work workFunc) error {
			return workCalls["Do"](ctx, l, fmt.Sprintf("%p", l), func(ctx context.Context) error {
				time.Sleep(time.Second)
				return work(ctx)
			})
		})

		time.Sleep(20 * time.Second)
		capacity := int64(time.Minute / (3 * scriptTime)) // Each lock needs a grant, a renewal and a release.
		if got := c.locksDuring(time.Minute); got < capacity*2/5 {
			t.Errorf("the fleet got %d locks in a minute, want at least 40%% of %d", got, capacity)
		}
	})
}

// While a large fleet begins to wait for one key, its requests leave the nodes time to hand the key over.
func TestWaitersDoNotCrowdOutTheHandoff(t *testing.T) {
	testutil.Long(t)
	do := func(name string) crowdCall {
		return func(ctx context.Context, l *redlock.Locker, work workFunc) error {
			return workCalls[name](ctx, l, "k", work)
		}
	}
	var calls atomic.Int64

	for name, test := range map[string]struct {
		mode redlock.Mode
		call crowdCall
	}{
		"Do":       {redlock.Fenced, do("Do")},
		"Plain Do": {redlock.Plain, do("Do")},
		"Elect":    {redlock.Fenced, do("Elect")},
		"readers and writers": {redlock.Fenced, func(ctx context.Context, l *redlock.Locker, work workFunc) error {
			return do([]string{"Do", "RDo"}[calls.Add(1)%2])(ctx, l, work)
		}},
		"Acquire": {redlock.Fenced, func(ctx context.Context, l *redlock.Locker, work workFunc) error {
			lease, err := l.Semaphore("k", 3).Acquire(ctx)
			if err != nil {
				return err
			}
			return lease.Do(ctx, func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startCrowd(t, lockSetup{nodes: 3, cfg: redlock.Config{Mode: test.mode}}, 50)
				c.start(t.Context(), c.lockers, test.call)

				time.Sleep(10 * time.Second)
				if got := c.locksDuring(20 * time.Second); got < 10 {
					t.Errorf("the fleet got %d locks from the 10th to the 30th second, want at least 10", got)
				}
			})
		})
	}
}

// starvedConn belongs to a process that needs delay to get CPU time before each write.
type starvedConn struct {
	net.Conn
	delay  *atomic.Int64
	grants *atomic.Int64 // how many it has sent
}

func (c starvedConn) Write(p []byte) (int, error) {
	if bytes.Contains(p, []byte("quorumlock:fences")) && bytes.Contains(p, []byte("quorumlock:waiting")) {
		c.grants.Add(1)
	}
	time.Sleep(time.Duration(c.delay.Load()))
	return c.Conn.Write(p)
}

// A process that is short of CPU misses the deadline of its grants. It must not resend them once their callers have
// given up, which would keep it short of CPU.
func TestStarvedProcessKeepsLocking(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var delay, grants atomic.Int64
		n := startWarmNodes(t, 1)[0]
		l := testutil.Locker(t, redlock.Config{}, testutil.Options(n.Name, func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := n.Connect(ctx, network, addr)
			return starvedConn{noWriteDeadline{conn}, &delay, &grants}, err
		}))
		mustUnlock(t, testutil.Lock(t, l, "connect"))

		delay.Store(int64(900 * time.Millisecond))
		grants.Store(0)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		lease, err := l.Lock(ctx, "k")
		testutil.Must(t, err)

		if got := grants.Load(); got > 2 {
			t.Errorf("the lock took %d grants, want one that is late and one that allows for the delay", got)
		}
		delay.Store(0)
		mustUnlock(t, lease)
	})
}

// noWriteDeadline imitates a socket, which accepts a write even if the process was late to make it.
type noWriteDeadline struct{ net.Conn }

func (noWriteDeadline) SetWriteDeadline(time.Time) error { return nil }

// Once nodes have answered late, calls wait for them. If they then hang, the error says how long that was.
func TestTryLockWaitsForSlowNodes(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		l, links := startNodes(t, s.nodes).process(t, s.cfg, 0)
		mustUnlock(t, testutil.Lock(t, l, "connect"))

		delayAnswers(links, 800*time.Millisecond)
		if _, err := l.TryLock(t.Context(), "first"); !errors.Is(err, redlock.ErrNoQuorum) {
			t.Fatalf("TryLock = %v on nodes that have just become slow, want ErrNoQuorum", err)
		}
		time.Sleep(2 * time.Second)

		const limit = 10 * time.Second // as documented
		for i := range 10 {
			began := time.Now()
			lease, err := l.TryLock(t.Context(), fmt.Sprint(i))
			if took := time.Since(began); err != nil || took > limit {
				t.Fatalf("TryLock = %v after %v, want nil within %v", err, took, limit)
			}
			mustUnlock(t, lease)
		}
		testutil.Must(t, errorOf(l.Check(t.Context())))

		setFault(links, memory.Hung)
		began := time.Now()
		_, err := l.TryLock(t.Context(), "hung")
		if took := time.Since(began); !errors.Is(err, redlock.ErrNoQuorum) || !strings.Contains(err.Error(), "within 3s") || took > limit {
			t.Errorf("TryLock = %v after %v, want ErrNoQuorum that says `within 3s`, within %v", err, took, limit)
		}
		setFault(links, memory.Healthy)
	})
}

// A lock that is granted and then lost is worse than none, so a slow grant must leave time for the first renewal.
// That includes the write-back of its token, which matters most if NodeTimeout is a large part of the TTL.
func TestSlowGrantLeavesTimeToRenew(t *testing.T) {
	for _, cfg := range []redlock.Config{
		{TTL: 3 * time.Second, NodeTimeout: 500 * time.Millisecond},
		{TTL: 5 * time.Second, NodeTimeout: 500 * time.Millisecond},
		{TTL: 10 * time.Second, NodeTimeout: 1500 * time.Millisecond},
	} {
		cfg.NoRenew = true
		cfg.Logger = silent
		granted := 0
		for trip := cfg.TTL * 18 / 100; trip < cfg.TTL*2/5; trip += cfg.TTL / 50 {
			synctest.Test(t, func(t *testing.T) {
				l, links := startNodes(t, 3).process(t, cfg, 0)
				mustUnlock(t, testutil.Lock(t, l, "connect"))
				delayAnswers(links, trip)

				for i := range 4 {
					time.Sleep(10 * time.Second)
					lease, err := l.TryLock(t.Context(), fmt.Sprint(i))
					if err != nil {
						continue
					}
					granted++
					if left := lease.Left(); left < cfg.TTL/3 {
						t.Errorf("with round trips of %v, a new lease has %v left, want a third of %v", trip, left, cfg.TTL)
					}
				}
			})
		}
		if granted == 0 {
			t.Errorf("no lock was granted with a TTL of %v", cfg.TTL)
		}
	}
}

// A single stall causes no pause afterward, and does not delay the report of the next one.
func TestStallIsNoOverload(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		l, links := startNodes(t, s.nodes).process(t, s.cfg, time.Millisecond)
		mustUnlock(t, testutil.Lock(t, l, "connect"))

		for range 3 {
			const stall = 2 * time.Second
			setFault(links, memory.Hung)
			time.AfterFunc(stall, func() { setFault(links, memory.Healthy) })

			began := time.Now()
			_, err := l.TryLock(t.Context(), "k")
			if took := time.Since(began); !errors.Is(err, redlock.ErrNoQuorum) || took > redlock.DefaultNodeTimeout*11/10 {
				t.Errorf("TryLock = %v after %v, want ErrNoQuorum after one NodeTimeout", err, took)
			}

			mustUnlock(t, testutil.Lock(t, l, "k"))
			if took := time.Since(began); took > stall*11/10 {
				t.Errorf("Lock returned %v after the start of a stall of %v, want right after its end", took, stall)
			}
		}
	})
}

// A process whose nodes are slow does not repeat a job whose key has expired while it was waiting for them.
func TestSlowProcessDoesNotRepeatAJob(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		nodes := startNodes(t, s.nodes)
		fast, _ := nodes.process(t, s.cfg, 0)
		slow, links := nodes.process(t, s.cfg, 0)
		mustUnlock(t, testutil.Lock(t, slow, "connect"))
		delayAnswers(links, 2600*time.Millisecond)
		_, _ = slow.TryLock(t.Context(), "learn the delay")
		time.Sleep(6 * time.Second)

		var runs atomic.Int32
		var both sync.WaitGroup
		for _, l := range []*redlock.Locker{fast, slow} {
			both.Go(func() {
				_ = l.Once(t.Context(), "job", time.Second, func(context.Context) error {
					runs.Add(1)
					return nil
				})
			})
		}
		both.Wait()

		if got := runs.Load(); got != 1 {
			t.Errorf("the job ran %d times, want once", got)
		}
	})
}

// Init sets up nodes that answer later than NodeTimeout.
func TestInitWaitsForSlowNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		to, paths := startNodes(t, 3).tcpOptions(time.Millisecond)
		l := testutil.Locker(t, redlock.Config{}, to...)
		_, _ = l.Nodes(t.Context())
		for _, path := range paths {
			path.SetRTT(700 * time.Millisecond)
		}

		testutil.Must(t, l.Init(t.Context()))
	})
}
