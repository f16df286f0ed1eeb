package sim

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains the simulations for TestFailovers, and their clients. The server faults are in
// failovers_faults_test.go, and the operator's actions are in failovers_operator_test.go.

var failovers = kind{"Failovers", func(t *testing.T, seed uint64) *simulation {
	f := newFleet(t, seed)
	f.run()
	return f.simulation
}}

// The library's guarantees hold while masters fail over, evict keys and reject writes, dials fail,
// and a frequently interrupted operator changes Replicas.
func TestFailovers(t *testing.T) {
	simulations := 10 // These are cheap, so go test runs more of them than of the other kinds.
	flag.Visit(func(f *flag.Flag) {
		if f.Name == "seeds" {
			simulations = *seeds
		}
	})
	var total tally
	began := time.Now()
	for s := range uint64(simulations) {
		failovers.check(t, *seed+s, &total)
	}
	t.Logf("%d simulations from seed %d, %.1f simulated hours in %v: %d locks, %d tickets, %d lost leases, %d faults, %d promotions, %d changes of Replicas, %d promises broken; history %s",
		simulations, *seed, total.simulated.Hours(), time.Since(began).Round(time.Second/10), total.locks, total.longKeys,
		total.lost, total.faults, total.promotions, total.changes, len(total.problems), total.digest)
	for what, n := range map[string]int{"locks": total.locks, "tickets": total.longKeys, "promotions": total.promotions, "changes": total.changes} {
		if n == 0 && simulations >= 50 && !t.Failed() {
			t.Errorf("no %s in %d simulations: the test shows too little", what, simulations)
		}
	}
}

// fleet is a small simulation of servers configured as they are in production: with replicas,
// min-replicas-to-write, an eviction policy or the durable mark. Bugs in handling such servers appear
// only when several rare events coincide. A fleet therefore has a few clients that hold two keys
// almost all the time, and its faults occur back to back. All of its servers share one clock.
type fleet struct {
	*simulation
	shards    []*shard
	busy      []*instance   // the processes that run for the whole simulation
	initial   int           // Replicas as set by redlock init; simulation.replicas is the actual count
	syncTime  time.Duration // duration of a full sync
	promotion atomic.Int64  // when a replica was last promoted, as a time.Duration
	// onlyTickets means that clients only pass tickets along, and that every fault is a failover to a
	// lagging replica with a failing disk. The first client to contact a new master starts its restart
	// wait, so other clients would mask a Resume that succeeds too early.
	onlyTickets bool
	// lostWrites means that a fault may have lost a confirmed write, so a used ticket may work again.
	lostWrites atomic.Bool

	coverage coverage
	alert    chan struct{} // wakes the operator when a master loses its replicas
	granted  chan struct{} // wakes a fault that is waiting for a client to acquire a lease
	detached chan struct{} // wakes a fault that is waiting for a new ticket
	tickets  mailbox
}

// shard is the set of servers that make up one node.
type shard struct {
	*memory.Group
	addr string // points to the master; either a Sentinel name or an endpoint
	// stale, if not nil, is the server that addr points to for the first process.
	stale atomic.Pointer[memory.Node]

	// These fields are owned by the goroutine that injects the shard's faults.
	r        *rand.Rand
	syncedAt time.Time // when all replicas will be in sync, barring further faults
	evicts   bool      // its servers have an eviction policy
}

// newFleet generates a random fleet. It must be called inside a synctest bubble.
func newFleet(t *testing.T, seed uint64) *fleet {
	f := &fleet{simulation: &simulation{t: t, seed: seed, start: time.Now()}}
	f.alert, f.granted, f.detached = make(chan struct{}), make(chan struct{}), make(chan struct{})
	r := f.random(0)
	f.maxTTL = pick(r, 2*time.Second, 3*time.Second, 5*time.Second)
	f.replicas = pick(r, 0, 1, 1, 2, 2, 2)
	f.initial = pick(r, 0, f.replicas, f.replicas)
	f.coverage.holds = f.initial == f.replicas
	// Redis's default sync delay of 5 s is half the default TTL.
	f.syncTime = pick(r, 0, f.maxTTL/10, f.maxTTL/4, f.maxTTL/4, f.maxTTL/2, f.maxTTL)
	minReplicas := min(1, r.IntN(f.replicas+1))
	name := pick(r, "sentinel/node-%d", "node-%d:6379")
	for i := range pick(r, 1, 1, 1, 1, 1, 3) {
		var servers []*memory.Node
		for j := range f.replicas + 1 {
			servers = append(servers, f.newNode(10*(i+1)+j))
		}
		s := &shard{Group: memory.NewGroup(servers[0], servers[1:]...), addr: fmt.Sprintf(name, i+1), r: f.random(uint64(100 + i))}
		s.SlowSyncs(f.syncTime)
		s.SetMinReplicas(minReplicas)
		f.shards = append(f.shards, s)
	}
	f.note("%d nodes such as %s with %d replicas each, min-replicas-to-write %d, full syncs of %v, MaxTTL %v",
		len(f.shards), f.shards[0].addr, f.replicas, minReplicas, f.syncTime, f.maxTTL)
	f.onlyTickets = f.replicas > 0 && r.IntN(4) == 0
	f.init(r)
	for i := range 2 {
		f.busy = append(f.busy, f.startInstance(i+1, pick(r, 0, f.initial), r))
	}
	return f
}

// instance is a process in a fleet.
type instance struct {
	id     int
	cfg    redlock.Config
	link   memory.Link             // shared by all its connections
	routes map[*shard]*memory.Link // for connections through a shard's addr rather than a server's own address
	locker *redlock.Locker         // nil for an operator command
	// onWrite is called before the process writes to a connection. It may be nil.
	onWrite func()
}

// newInstance returns a process that has not connected yet.
func (f *fleet) newInstance(id int, r *rand.Rand) *instance {
	p := &instance{id: id, routes: make(map[*shard]*memory.Link)}
	p.cfg = redlock.Config{Name: fmt.Sprint("process ", id), MaxTTL: f.maxTTL, TTL: f.maxTTL, NodeTimeout: timeout}
	p.cfg.Replicas = redlock.IgnoreReplicas // as in an operator's command
	p.link.Slow(100*time.Microsecond+exponential(r, time.Millisecond), 0)
	for _, s := range f.shards {
		p.routes[s] = &memory.Link{}
	}
	return p
}

// startInstance returns a process with a locker that uses the given Replicas setting. With 0, it follows the nodes.
func (f *fleet) startInstance(id, replicas int, r *rand.Rand) *instance {
	p := f.newInstance(id, r)
	p.cfg.Replicas = cmp.Or(replicas, redlock.IgnoreReplicas)
	p.cfg.TTL = pick(r, f.maxTTL, f.maxTTL, f.maxTTL/2)
	p.cfg.NoRenew = r.IntN(4) == 0
	p.locker = f.newLocker(p, f.optionsOf(p))
	return p
}

func (f *fleet) newLocker(p *instance, options []*redis.Options) *redlock.Locker {
	var clients []*redis.Client
	for _, o := range options {
		c := redis.NewClient(o)
		defer c.Close() // The locker only copies its options.
		clients = append(clients, c)
	}
	l, err := redlock.New(clients, p.cfg)
	if err != nil {
		panic(err) // The fleet's settings are always valid.
	}
	return l
}

// optionsOf returns the options with which a process connects to the masters. Their Dialer also
// accepts each server's own address, in case the list of nodes contains it.
func (f *fleet) optionsOf(p *instance) (all []*redis.Options) {
	dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := f.route(p, addr)(ctx, network, addr)
		if err == nil && p.onWrite != nil {
			conn = watchedConn{conn, p.onWrite}
		}
		return conn, err
	}
	noLookup := maintnotifications.Config{Mode: maintnotifications.ModeDisabled} // stops go-redis from resolving the host
	for _, s := range f.shards {
		all = append(all, &redis.Options{Addr: s.addr, Dialer: dial, MaintNotificationsConfig: &noLookup})
	}
	return all
}

// route returns a dialer for the server that addr currently points to for process p.
func (f *fleet) route(p *instance, addr string) memory.Dialer {
	for _, s := range f.shards {
		if i := slices.IndexFunc(s.Servers, func(n *memory.Node) bool { return n.Name == addr }); i >= 0 {
			return s.Servers[i].Dialer(&p.link)
		}
		if addr != s.addr {
			continue
		}
		if stale := s.stale.Load(); stale != nil && p.id == 1 {
			return stale.Dialer(&p.link, p.routes[s])
		}
		return s.Dialer(&p.link, p.routes[s])
	}
	panic("no server is at " + addr)
}

// run runs the clients while injecting faults into each node, and then checks recovery and the
// history.
func (f *fleet) run() {
	work, stop := context.WithCancel(context.Background())
	defer stop()
	var clients, faults, operator sync.WaitGroup
	for _, p := range f.busy {
		clients.Go(func() { f.passTickets(work, p, f.random(uint64(20+p.id))) })
	}
	if !f.onlyTickets {
		for _, p := range f.busy {
			clients.Go(func() { f.holdKey(work, p, f.random(uint64(10+p.id))) })
		}
		clients.Go(func() { f.visit(work, f.random(30)) })
	}
	for _, s := range f.shards {
		faults.Go(func() { f.disturb(s) })
	}
	setting := f.initial
	if r := f.random(40); f.replicas > 0 && r.IntN(4) > 0 {
		operator.Go(func() { setting = f.operate(work, r) })
	}
	faults.Wait()
	stop()
	operator.Wait()
	clients.Wait()
	f.checkRecovery(setting, f.random(50))
	for _, p := range f.busy {
		_ = p.locker.Close() // It may report a release that failed during a fault.
	}
	f.tally.simulated = f.now()
	f.history.Drift = clock.Drift(f.maxTTL)
	f.history.Need = map[string]int{"exclusion": 0, "fences": 0} // One holder may outlast all faults.
	for _, r := range f.history.Check().Results {
		if slices.Contains([]string{"exclusion", "notice", "fences"}, r.Name) {
			for _, problem := range r.Problems {
				f.broken("%s: %s: %s", r.Name, r.Promise, problem.Text)
			}
		}
	}
}

// call makes a locking call in a process and records it. A blocking call must not give up early,
// regardless of what the servers or the operator do.
func (f *fleet) call(ctx context.Context, p *instance, client int, r *rand.Rand, call workload.Call) error {
	c := workload.Client{Number: client, Process: p.id, Locker: p.locker, Random: r, Now: f.now, Record: func(a history.Attempt) {
		f.history.Add(a)
		if a.Error == "" {
			f.count(&f.tally.locks)
		}
		if a.Lost {
			f.count(&f.tally.lost)
		}
	}}
	use := call.Use
	call.Use = func(h *workload.Holding) {
		wake(f.granted)
		use(h)
	}
	err := c.Lock(ctx, call)
	if err != nil && call.Strategy.Waits && ctx.Err() == nil && !f.isAmbiguousAddress(err) {
		f.broken("a call of process %d gave up waiting before its context ended: %v", p.id, err)
	}
	return err
}

// isAmbiguousAddress reports whether err is the refusal of an address that a failover may have switched while a client
// was checking it. The client cannot tell that from a load balancer, and must refuse; see
// TestAddressSwitchesDuringItsCheck in package members. It must still get locks again after the faults.
func (f *fleet) isAmbiguousAddress(err error) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.tally.promotions > 0 && strings.Contains(err.Error(), "routes to multiple servers")
}

// backOff sleeps before a client's next attempt, and returns false if ctx is canceled. Clients retry
// frequently just after a promotion, when a lease from the old master may still be valid. At other
// times, retries only waste CPU time.
func (f *fleet) backOff(ctx context.Context, r *rand.Rand) bool {
	if last := time.Duration(f.promotion.Load()); last > 0 && f.now() < last+f.maxTTL {
		return timing.Sleep(ctx, upTo(r, f.maxTTL/15))
	}
	return timing.Sleep(ctx, upTo(r, f.maxTTL/2))
}

// holdKey makes a process repeatedly lock the key "k" and hold it for a long time, until ctx is
// canceled.
func (f *fleet) holdKey(ctx context.Context, p *instance, r *rand.Rand) {
	for f.backOff(ctx, r) {
		limited, cancel := context.WithTimeout(ctx, upTo(r, 3*f.maxTTL))
		_ = f.call(limited, p, p.id, r, workload.Call{
			Strategy: pick(r, workload.Lock, workload.TryLock, workload.TryLock), Keys: []string{"k"},
			Use: func(h *workload.Holding) { h.Keep(ctx, upTo(r, 4*f.maxTTL)) },
		})
		cancel()
	}
}

// visit occasionally starts a process that locks the key "k" once, like a cron job. Such a process
// has no knowledge of earlier masters or configurations.
func (f *fleet) visit(ctx context.Context, r *rand.Rand) {
	for id := 10; timing.Sleep(ctx, upTo(r, 6*f.maxTTL)); id++ {
		p := f.startInstance(id, pick(r, 0, f.initial), r)
		limited, cancel := context.WithTimeout(ctx, upTo(r, 2*f.maxTTL))
		_ = f.call(limited, p, id, r, workload.Call{
			Strategy: workload.Lock, Keys: []string{"k"},
			Use: func(h *workload.Holding) { h.Keep(ctx, upTo(r, f.maxTTL)) },
		})
		cancel()
		_ = p.locker.Close() // Nodes may be down.
	}
}

// mailbox is a message queue that keeps redelivering the latest ticket.
type mailbox struct {
	mu     sync.Mutex
	last   string         // guarded by mu; empty before the first ticket
	due    time.Time      // guarded by mu; when last is delivered for the first time
	used   string         // guarded by mu; the last ticket that was resumed
	worker *redlock.Lease // guarded by mu; the most recent worker's lease
}

// passTickets makes a process work on the key "ticket" until ctx is canceled. It resumes the latest
// ticket, even while another worker holds that ticket's lease, and passes the lock on with a new
// ticket.
func (f *fleet) passTickets(ctx context.Context, p *instance, r *rand.Rand) {
	box := &f.tickets
	for f.backOff(ctx, r) {
		box.mu.Lock()
		ticket, unheld := box.last, box.worker == nil || box.worker.Err() != nil
		delivered := time.Now().After(box.due)
		box.mu.Unlock()
		if !delivered {
			continue
		}
		call := workload.Call{Strategy: workload.Resume(ticket, workload.OneKey), Keys: []string{"ticket"}}
		call.Use = func(h *workload.Holding) {
			box.mu.Lock()
			if ticket != "" && ticket == box.used && !f.lostWrites.Load() {
				f.broken("a used ticket never works again: process %d has resumed one", p.id)
			}
			box.worker, box.used = h.Lease, cmp.Or(ticket, box.used)
			box.mu.Unlock()
			h.Keep(ctx, pick(r, f.maxTTL, upTo(r, 2*f.maxTTL)))
		}
		call.Release = func(h *workload.Holding) {
			next, err := h.Lease.DetachFor(ctx, 3*f.maxTTL)
			if err != nil {
				return
			}
			f.count(&f.tally.longKeys)
			wake(f.detached)
			box.mu.Lock()
			defer box.mu.Unlock()
			box.last, box.due = next, time.Now().Add(upTo(r, f.maxTTL))
		}
		err := redlock.ErrLost
		if ticket != "" {
			err = f.call(ctx, p, 100+p.id, r, call)
		}
		if errors.Is(err, redlock.ErrLost) && unheld {
			call.Strategy, ticket = workload.TryLock, ""
			_ = f.call(ctx, p, 100+p.id, r, call)
		}
	}
}

// checkRecovery checks that after the faults, all existing processes can lock, as can a new process
// that uses the operator's last setting. If Replicas is set, it also checks that locking then depends
// on the replicas.
func (f *fleet) checkRecovery(setting int, r *rand.Rand) {
	for _, s := range f.shards {
		time.Sleep(time.Until(s.syncedAt))
	}
	f.note("the faults are over")
	if f.coverage.isOpen() { // The operator completes the change or rolls it back.
		setting = pick(r, setting, f.replicas)
		if err := f.setReplicas(context.Background(), f.newInstance(0, r), setting); err != nil {
			f.broken("nodes set completes a change on healthy servers: %v", err)
			return
		}
	}
	newcomer := f.startInstance(3, setting, r)
	defer newcomer.locker.Close()
	processes := append([]*instance{newcomer}, f.busy...)
	ctx, cancel := context.WithTimeout(context.Background(), restartWait(f.maxTTL)+slack)
	defer cancel()
	var all sync.WaitGroup
	for _, p := range processes {
		all.Go(func() {
			if _, err := p.locker.Lock(ctx, fmt.Sprint("free/", p.id)); err != nil {
				f.broken("process %d gets locks again after the faults: %v", p.id, err)
			}
		})
	}
	all.Wait()
	if setting == 0 {
		return
	}
	for _, s := range f.shards {
		for _, n := range s.Servers {
			s.Stall(n)
		}
	}
	for _, p := range processes {
		if _, err := p.locker.TryLock(context.Background(), fmt.Sprint("unconfirmed/", p.id)); err == nil {
			f.broken("with Replicas %d, a lock needs a replica: process %d got one while all replicas lag", setting, p.id)
		}
	}
}
