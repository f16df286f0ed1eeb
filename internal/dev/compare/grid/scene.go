package grid

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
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
	t      *testing.T
	random *rand.Rand

	servers  []*memory.Node    // the first master of each node
	group    *memory.Group     // the servers of the only node, if it has replicas
	networks []*memory.Network // from the process under test to each node
	tokens   memory.Tokens
	cpus     map[*memory.Node]*memory.CPU

	deadBackend    atomic.Pointer[memory.Link] // if set, a slow dial that begins now leads there
	handshakes     atomic.Int64
	handshakesHang atomic.Bool // a handshake that begins now never ends

	locker      *redlock.Locker // the process under test
	other       *redlock.Locker // a process that has a healthy network
	key, ticket string

	began     time.Time      // when the current call began
	worked    bool           // the operation has acquired its lock
	happening sync.WaitGroup // the event, and the measurement of the recovery after it
	eventOver chan struct{}  // nil until the event has begun

	mu   sync.Mutex
	seen map[string]float64 // guarded by mu
}

// play runs the cell inside a bubble, and returns what the program saw. In every measure, less is
// better: it is a number of seconds, a share, another number, or 1 for something that went wrong.
func (c cell) play(t *testing.T, seed uint64) map[string]float64 {
	s := &scene{cell: c, t: t, random: rand.New(rand.NewPCG(seed, 0)), key: keyPrefix + "key", seen: make(map[string]float64)}
	if c.operation.play != nil {
		c.operation.play(s)
		return s.seen
	}
	s.start()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if c.timing == beforeCall {
		s.beginEvent()
		time.Sleep(ms + s.upTo(100*ms))
	}
	s.began = time.Now()
	err := c.operation.run(ctx, s)
	if s.worked {
		s.recordCall("ending the lease", s.began, err)
	} else {
		s.recordCall("the call", s.began, err)
	}
	closing := s.began // At exit, it does not matter which of the two calls waits for the release.
	if c.timing != atExit {
		s.happening.Wait()
		time.Sleep(2 * time.Second)
		closing = time.Now()
	}
	s.recordCall("Close", closing, s.locker.Close())
	s.happening.Wait()
	s.recordLeftKey()
	return s.seen
}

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
}

// start creates the nodes and both processes, and lets the process under test open its connections.
func (s *scene) start() {
	s.startServers()
	s.locker = s.newLocker(s.dialer)
	if s.operation.setsUp {
		return
	}
	ctx := s.t.Context()
	s.other = s.newLocker(func(i int) memory.Dialer { return s.dialerAcross(new(memory.Network), i) })
	s.must(s.other.Init(ctx))
	began := time.Now()
	lease, err := s.locker.Lock(ctx, "first")
	s.recordCall("the first lock", began, err)
	s.must(lease.Unlock(ctx))
	time.Sleep(s.upTo(3 * time.Second))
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

func (s *scene) dialerAcross(network *memory.Network, node int) memory.Dialer {
	return network.Dialer(func() *memory.Node { return s.masters()[node] })
}

func (s *scene) newLocker(dialer func(node int) memory.Dialer) *redlock.Locker {
	var clients []*redis.Client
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
	cfg := s.setup.cfg
	cfg.Logger = slog.New(slog.DiscardHandler)
	l, err := redlock.New(clients, cfg)
	s.must(err)
	s.t.Cleanup(func() { _ = l.Close() })
	return l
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
		if s.timing == atExit || s.setup.slowRTT > 0 || s.operation.setsUp {
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		over := time.Now()
		lease, err := s.locker.Lock(ctx, "next")
		s.recordCall("the next lock", over, err)
		_ = lease.Unlock(ctx)
	})
}

// recordLeftKey records how long the key remains unavailable to others after the process has exited.
func (s *scene) recordLeftKey() {
	time.Sleep(s.setup.rtt + s.setup.slowRTT + 10*ms) // Requests may still be in flight.
	var left []time.Duration
	for _, server := range s.masters() {
		ttl := time.Duration(0)
		if _, err := server.Get(s.key); err == nil {
			ttl = server.TTL(s.key)
		}
		left = append(left, ttl)
	}
	slices.Sort(left)
	s.record("seconds that the key stays locked", left[len(left)/2].Seconds())
}

func (s *scene) recordLost(leases []*redlock.Lease) {
	lost := 0.0
	for _, lease := range leases {
		if lease.Err() != nil {
			lost++
		}
	}
	s.record("share of leases lost", lost/float64(len(leases)))
}

// recordCall records the result of a call and its duration. A call that succeeds may take longer than
// one that used to fail, so each result has a duration of its own.
func (s *scene) recordCall(name string, began time.Time, err error) {
	result := "succeeds"
	if err != nil {
		result = "fails"
		s.record(name+" fails", 1)
		s.record(name+" fails with "+kindOf(err), 1)
	}
	s.record("seconds until "+name+" "+result, time.Since(began).Seconds())
}

// kindOf names the error that a program would match first.
func kindOf(err error) string {
	switch {
	case errors.Is(err, redlock.ErrLost):
		return "ErrLost"
	case errors.Is(err, redlock.ErrHeld):
		return "ErrHeld"
	case errors.Is(err, redlock.ErrNoQuorum):
		return "ErrNoQuorum"
	}
	return "another error"
}

func (s *scene) record(measure string, value float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen[measure] = value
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
