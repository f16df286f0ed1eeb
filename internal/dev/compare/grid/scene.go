package grid

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

const (
	keyPrefix = "jobs/"
	patience  = 2 * time.Minute // how long the program waits for any call
)

// scene is one run of a cell.
type scene struct {
	cell
	t       *testing.T
	random  *rand.Rand
	library Library // nil for package redlock

	servers  []*memory.Node    // the first master of each node
	group    *memory.Group     // the servers of the only node, if it has replicas
	networks []*memory.Network // from the process under test to each node
	tokens   memory.Tokens
	cpus     map[*memory.Node]*memory.CPU

	deadBackend    atomic.Pointer[memory.Link] // if set, a slow dial that begins now leads there
	handshakes     atomic.Int64
	handshakesHang atomic.Bool // a handshake that begins now never ends
	proxyHolds     atomic.Bool // a proxy keeps new connections waiting before their handshakes

	client      Client          // the process under test
	locker      *redlock.Locker // the same process; nil if the setup has an expiry
	other       *redlock.Locker // a process that has a healthy network; nil if the setup has an expiry
	key, ticket string

	began     time.Time      // when the current call began
	worked    bool           // the operation has acquired its lock
	happening sync.WaitGroup // the event, and the measurement of the recovery after it
	eventOver chan struct{}  // nil until the event has begun

	keys               *keyWatch
	warnings           logCounter
	hasRecordedUsage   bool
	eventMetEarlyWrite bool // an early write was in flight when the event began

	mu   sync.Mutex
	seen map[string]float64 // guarded by mu
}

// play runs the cell inside a bubble, and returns the finished scene.
func (c cell) play(t *testing.T, library Library, seed uint64) *scene {
	s := &scene{
		cell: c, t: t, library: library, key: keyPrefix + "key",
		random: rand.New(rand.NewPCG(seed, 0)),
		seen:   make(map[string]float64),
	}

	if c.operation.play != nil {
		c.operation.play(s)
	} else {
		s.playOperation()
	}

	if !c.operation.inRealTime {
		s.recordAftermath()
	}
	return s
}

// playOperation runs the operation once, and then lets the process exit.
func (s *scene) playOperation() {
	s.start()
	s.keys.add(s.key)
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()

	if s.timing == beforeCall {
		s.beginEvent()
		time.Sleep(ms + s.upTo(100*ms))
	}

	s.began = time.Now()
	err := s.operation.run(ctx, s)
	if s.worked {
		s.recordCall("ending the lease", s.began, err)
	} else {
		s.recordCall("the call", s.began, err)
	}

	closing := s.began // At exit, it does not matter which of the two calls waits for the release.
	if !s.exitsAtOnce() {
		s.happening.Wait()
		time.Sleep(2 * time.Second)
		closing = time.Now()
	}
	s.recordCall("Close", closing, s.client.Close())
	s.happening.Wait()

	if !hasExpiry(s.setup) { // Otherwise the key may be meant to stay.
		s.recordLeftKey()
	}
}

func (s *scene) exitsAtOnce() bool { return s.timing == atExit || s.operation.exits }

// startServers creates the nodes and the networks that lead to them.
func (s *scene) startServers() {
	s.cpus = make(map[*memory.Node]*memory.CPU)
	s.t.Cleanup(func() { time.Sleep(time.Hour) }) // A bubble must outlive the timers of its goroutines.
	s.tokens.Renew("first")
	for i := range s.setup.nodes {
		s.servers = append(s.servers, s.newServer(fmt.Sprintf("node-%d:6379", i)))
		s.networks = append(s.networks, &memory.Network{ConnectLimit: s.setup.connectLimit})
	}
	if hasReplicas(s.setup) {
		s.group = memory.NewGroup(s.servers[0], s.newServer("replica-1:6379"), s.newServer("replica-2:6379"))
	}
	s.setRTT(s.setup.rtt)
	s.keys = watchKeys(s.t.Context(), s.masters)
}

// start creates the nodes and the processes, and lets the process under test open its connections. The
// commands of that first lock are not counted.
func (s *scene) start() {
	s.startServers()
	ctx := s.t.Context()

	if hasExpiry(s.setup) {
		s.client = s.newClient(s.dialer)
	} else {
		s.locker = s.newLocker(s.dialer)
		s.client = newPort(s.locker, s.setup)
		if s.operation.setsUp {
			return
		}
		s.other = s.newLocker(s.healthyDialer)
		s.must(s.other.SkipRestartWait(ctx))
	}

	began := time.Now()
	mutex, err := s.client.Lock(ctx, "first", untilDone)
	s.must(err)
	s.recordCall("the first lock", began, nil)

	// An immediate release can cancel the grant to the farthest node, whose scripts would be counted later.
	time.Sleep(20 * ms)
	s.must(mutex.Unlock(ctx))
	time.Sleep(s.upTo(3 * time.Second))

	s.takeUsage()
	if s.operation.prepare != nil {
		s.operation.prepare(ctx, s)
	}
}

func (s *scene) newServer(addr string) *memory.Node {
	server := memory.New(addr)
	server.AcceptAnyLogin()
	s.cpus[server] = new(memory.CPU)
	s.t.Cleanup(server.Close)
	return server
}

// dialer returns a dialer whose connections the event affects.
func (s *scene) dialer(node int) memory.Dialer {
	dial := s.dialerAcross(s.networks[node], node)
	if s.setup.dialTime > 0 {
		return s.withSlowDial(dial)
	}
	if s.setup.hasHandshake {
		return s.withHandshake(dial)
	}
	return dial
}

func (s *scene) healthyDialer(node int) memory.Dialer {
	return s.dialerAcross(new(memory.Network), node)
}

func (s *scene) dialerAcross(network *memory.Network, node int) memory.Dialer {
	return network.Dialer(func() *memory.Node { return s.masters()[node] })
}

func (s *scene) newClient(dialer func(node int) memory.Dialer) Client {
	if s.library != nil {
		return s.library(s.newRedisClients(dialer), s.setup.expiry)
	}
	return newPort(s.newLocker(dialer), s.setup)
}

func (s *scene) newLocker(dialer func(node int) memory.Dialer) *redlock.Locker {
	cfg := s.setup.cfg
	cfg.Logger = slog.New(slog.NewTextHandler(&s.warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))

	l, err := redlock.New(s.newRedisClients(dialer), cfg)
	s.must(err)
	s.t.Cleanup(func() { _ = l.Close() })
	return l
}

func (s *scene) newRedisClients(dialer func(node int) memory.Dialer) (clients []*redis.Client) {
	for i, server := range s.servers {
		o := &redis.Options{
			Addr: server.Name, Dialer: dialer(i),
			MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
		}
		if s.event.name == renewal {
			o.StreamingCredentialsProvider = &s.tokens
		}
		client := redis.NewClient(o)
		s.t.Cleanup(func() { _ = client.Close() })
		clients = append(clients, client)
	}
	return clients
}

// masters returns the current master of each node.
func (s *scene) masters() []*memory.Node {
	if s.group != nil {
		return []*memory.Node{s.group.Addressed()}
	}
	return s.servers
}

func (s *scene) setRTT(rtt time.Duration) {
	for i, n := range s.networks {
		n.SetRTT(rtt + time.Duration(i)*ms)
	}
}

// work stands for what a program does under its lock. It returns the context's error.
func (s *scene) work(ctx context.Context) error {
	s.recordCall("the call", s.began, nil)
	s.worked = true
	hold := s.keys.add(s.key)
	hold.keepFor(untilReleased)
	defer hold.end()

	if s.setup.slowRTT > 0 {
		s.setRTT(s.setup.slowRTT)
		sleep(ctx, 8*time.Second)
	}
	sleep(ctx, time.Second+s.upTo(3*time.Second))
	if s.timing == duringWork {
		s.beginEvent()
		select {
		case <-s.eventOver:
		case <-ctx.Done():
		}
		sleep(ctx, cmp.Or(redlock.FromContext(ctx).TTL(), s.setup.cfg.TTL, redlock.DefaultTTL))
	}
	if ctx.Err() != nil {
		s.record("lost the lease", 1)
	}
	if s.timing == afterWork || s.timing == atExit {
		s.beginEvent()
		sleep(ctx, ms)
	}
	s.began = time.Now()
	return ctx.Err()
}

// beginEvent starts the event. When the event is over, it measures how soon locking works again.
func (s *scene) beginEvent() {
	s.eventOver = make(chan struct{})
	s.happening.Go(func() {
		s.event.run(s)
		close(s.eventOver)
		if s.exitsAtOnce() || s.setup.slowRTT > 0 || s.operation.setsUp {
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		over := time.Now()
		mutex, err := s.client.Lock(ctx, "next", untilDone)
		s.recordCall("the next lock", over, err)
		if err == nil {
			_ = mutex.Unlock(ctx)
		}
	})
}

// upTo returns a random duration below d. Both revisions draw the same ones.
func (s *scene) upTo(d time.Duration) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Duration(s.random.Int64N(int64(d)))
}

func (s *scene) mustLock(key string) *redlock.Lease {
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	lease, err := s.locker.Lock(ctx, key)
	s.must(err)
	return lease
}

func (s *scene) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatalf("%v: %v", s.cell, err)
	}
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
