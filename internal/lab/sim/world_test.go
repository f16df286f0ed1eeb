package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/redlock"
)

const (
	timeout = 300 * time.Millisecond // NodeTimeout
	// drift is by how much the rates of clocks may differ.
	drift = 0.2
	// settled is how long healthy nodes need to get every pending release.
	settled = 3 * time.Second
	// usualTrip is the longest round trip on a healthy link.
	usualTrip = 20 * time.Millisecond
)

// keys are what clients lock. The first two share a fence counter.
var keys = []string{"byt", "daa", "other"}

// shared says how often clients want which of the keys.
var shared = workload.Keys{Single: append([]string{keys[0]}, keys...), Sets: keys, Semaphore: "slots"}

// world is the nodes, processes and clients of one seed.
type world struct {
	t       *testing.T
	seed    uint64
	start   time.Time
	history history.History
	nodes   []*memory.Node
	maxTTL  time.Duration
	moves   bool // the list of nodes changes
	plain   bool
	forgets bool                        // nodes may lose their data
	misled  bool                        // names may lead to other nodes; then no node loses its data
	elects  bool                        // all clients campaign
	reads   bool                        // most calls are those of readers
	spreads bool                        // the processes share keys by Spread in the first storm
	forces  bool                        // leases are ended by force
	wired   bool                        // processes reach the nodes by their wires
	victim  atomic.Pointer[memory.Node] // the last node that has lost its data, while the list changes
	ahead   time.Duration               // of the nodes' clocks over those of the clients
	clients []*client
	calm    atomic.Bool   // no faults: clients have time
	anew    atomic.Bool   // the nodes have lost their list, and may refuse clients until they have it again
	gap     time.Duration // between two faults of a node, on average
	// processes can be replaced at any time.
	processes []*atomic.Pointer[process]

	replicas int                     // of each node, and the setting Replicas
	groups   map[*memory.Node]*group // by node; empty without replicas

	writes writes

	mu     sync.Mutex
	tally  tally   // guarded by mu
	steps  []event // guarded by mu; what has happened, for whoever looks for the cause of a failure
	excuse bool    // guarded by mu; keys may be left until they expire
	job    *job    // guarded by mu; the last one
	// given are the nodes whose addresses a new process gets: those of the last change.
	given []*memory.Node // guarded by mu
	begun []*memory.Node // the same when the storm began
	// listTTL is the MaxTTL of the list, by the last change.
	listTTL time.Duration // guarded by mu
}

// newWorld draws a world. Call it inside of a bubble.
func newWorld(t *testing.T, seed uint64) *world {
	w := &world{t: t, seed: seed, start: time.Now(), plain: seed%6 == 0, forgets: seed%2 == 1, misled: seed%4 == 0 && seed%6 > 0, forces: seed%5 < 2, moves: seed%6 > 0 && seed%7%3 == 1}
	w.reads = !w.plain && seed%11 < 3
	w.spreads = !w.plain && seed%13%4 == 3
	r := w.random(0)
	w.maxTTL = []time.Duration{2 * time.Second, 5 * time.Second, 10 * time.Second, 30 * time.Second}[r.IntN(4)]
	w.gap = []time.Duration{time.Second, 3 * time.Second}[r.IntN(2)]
	w.ahead = time.Duration(r.IntN(3)-1) * 2 * time.Minute
	members := []int{3, 3, 5}[r.IntN(3)]
	if !w.plain && !w.moves && seed%17%4 == 1 {
		own := w.random(600)
		w.replicas, members = pick(own, 1, 2, 2, 2, 4), pick(own, 1, 1, 3)
		w.maxTTL = min(w.maxTTL, 5*time.Second) // A storm has time for several restart waits.
		w.groups = make(map[*memory.Node]*group)
	}
	all := members
	if w.moves {
		w.maxTTL, all = 2*time.Second, 6
	}
	for i := range all {
		n := w.newNode(i)
		n.SetAhead(w.ahead)
		w.nodes = append(w.nodes, n)
		if w.replicas > 0 {
			w.replicate(n)
		}
	}
	w.given = w.nodes[:members]
	w.listTTL = w.maxTTL
	w.history.Nodes, w.history.Plain = len(w.nodes), w.plain
	if !w.plain {
		w.history.Need = map[string]int{"readers": 1}
	}
	w.history.Drift = time.Duration(drift * float64(w.maxTTL))
	w.history.Timeout, w.history.RoundTrip = timeout, usualTrip
	w.history.Recovery = w.maxTTL + 2*timeout
	if w.moves { // then a process may miss a notification, and looks again after 2 s
		w.history.Recovery += 3 * time.Second
	}
	for i := range 2 + r.IntN(2) {
		p := w.draw(i+1, r)
		w.processes = append(w.processes, new(atomic.Pointer[process]))
		w.processes[i].Store(p)
		for range 1 + r.IntN(2) {
			id := len(w.clients) + 1
			w.clients = append(w.clients, &client{world: w, id: id, process: w.processes[i], r: w.random(uint64(id))})
		}
	}
	if err := w.processes[0].Load().locker.Init(context.Background()); err != nil {
		t.Fatal(err)
	}
	return w
}

// random returns a source of its own for each purpose, so that a new draw in one changes no other.
func (w *world) random(purpose uint64) *rand.Rand { return rand.New(rand.NewPCG(w.seed, purpose)) }

// keepsKeys reports whether a key stays on a node until it expires or its holder releases it.
func (w *world) keepsKeys() bool { return !w.forgets && !w.forces && !w.moves && w.replicas == 0 }

func (w *world) now() time.Duration { return time.Since(w.start) }

// process is a locker with network links of its own.
type process struct {
	*world
	id         int
	cfg        redlock.Config
	addrs      []*memory.Node              // the nodes whose addresses it was given
	links      []*memory.Link              // by the names of nodes
	wires      []*wire                     // by the names of nodes
	wrong      atomic.Pointer[memory.Link] // that of a name which leads to another member
	late       atomic.Pointer[lateness]    // nil: its requests are in time
	locker     *redlock.Locker
	semaphore  *redlock.Semaphore
	closed     atomic.Bool
	dead       atomic.Bool // it reaches no node any more
	hasTickets atomic.Bool
	replaced   context.Context // ends when another process has taken its place
	replace    context.CancelFunc
}

func (p *process) String() string {
	return fmt.Sprintf("process %d (%s, MaxTTL %v, TTL %v, NodeTimeout %v)", p.id, names(p.addrs), p.cfg.MaxTTL, p.cfg.TTL, p.cfg.NodeTimeout)
}

// draw returns the first process of that number.
func (w *world) draw(id int, r *rand.Rand) *process {
	cfg := redlock.Config{
		TTL:    time.Duration(float64(w.maxTTL) * (0.2 + 0.8*r.Float64())).Truncate(time.Millisecond),
		MaxTTL: w.maxTTL, NodeTimeout: timeout, NoRenew: r.IntN(3) == 0,
	}
	if w.plain {
		cfg.Mode = redlock.Plain
	}
	return w.open(id, cfg, r)
}

// list returns the nodes of the last change.
func (w *world) list() []*memory.Node {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.given
}

// open starts a process with the addresses of all nodes.
func (w *world) open(id int, cfg redlock.Config, r *rand.Rand) *process {
	return w.openAt(w.list(), id, cfg, r)
}

func (w *world) openAt(addrs []*memory.Node, id int, cfg redlock.Config, r *rand.Rand) *process {
	cfg.Name = fmt.Sprint("process ", id) // the default has the pid, which differs from run to run
	if id == 1 || w.forgets {             // Others follow the nodes, which they may only if these keep their data (A7).
		cfg.Replicas = w.replicas
	}
	p := &process{world: w, id: id, cfg: cfg, addrs: addrs}
	p.replaced, p.replace = context.WithCancel(context.Background())
	for range w.nodes {
		link := &memory.Link{}
		link.Slow(min(exponential(r, time.Millisecond), usualTrip/2), 0)
		p.links, p.wires = append(p.links, link), append(p.wires, &wire{})
	}
	p.locker = p.dial()
	p.semaphore = p.locker.Semaphore(shared.Semaphore, workload.Slots)
	return p
}

// options returns how the process reaches the nodes that it was given. By their Dialer it also
// reaches the others.
func (p *process) options() (to []*redis.Options) {
	other := p.addrs[0]
	for _, n := range p.addrs {
		to = append(to, &redis.Options{Addr: p.nameOf(n), MaxRetries: -1, DialerRetries: 1, ContextTimeoutEnabled: true, PoolSize: 1000, PipelinePoolSize: -1,
			Dialer: func(ctx context.Context, network, addr string) (net.Conn, error) {
				i := slices.IndexFunc(p.nodes, func(n *memory.Node) bool { return n.Name == addr || n.Name == "1"+addr })
				n, link := p.nodes[i], p.links[i]
				if link == p.wrong.Load() && addr == p.nameOf(n) {
					n = other
				}
				n = p.reached(n)
				if late := p.late.Load(); late != nil {
					return late.dial(ctx, n, link)
				}
				if p.wired {
					return p.wires[i].dial(ctx, n, link)
				}
				return n.Dialer(link)(ctx, network, addr)
			}})
	}
	return to
}

// nameOf returns the process's name for a node. Some processes have names of their own, which lack
// the first digit.
func (p *process) nameOf(n *memory.Node) string { return n.Name[p.id%2:] }

func (p *process) dial() *redlock.Locker {
	var clients []*redis.Client
	for _, o := range p.options() {
		c := redis.NewClient(o)
		p.t.Cleanup(func() { _ = c.Close() })
		clients = append(clients, c)
	}
	l, err := redlock.New(clients, p.cfg)
	if err != nil {
		p.t.Fatal(err)
	}
	return l
}

// close closes the process's locker. Close waits for a majority that is slow or hangs (R9), and
// otherwise returns within a few timeouts.
func (p *process) close() error {
	p.closed.Store(true)
	began := p.now()
	err := p.locker.Close()
	closing := history.Span{From: began, Until: p.now()}
	limit := 6 * p.cfg.NodeTimeout
	if !p.isServedPromptly(closing) {
		limit += max(10*p.cfg.NodeTimeout, 5*time.Second)
	}
	if took := closing.Until - began; took > limit {
		p.broken("Close took %v with a NodeTimeout of %v, and may take %v", took, p.cfg.NodeTimeout, limit)
	}
	if p.id != 0 { // Close has ended its leases.
		p.history.Obstruct(history.Obstacle{Kind: history.Forgetful, Process: p.id, Span: closing})(closing.Until)
	}
	return err
}

// isServedPromptly reports whether a majority has answered the process within its NodeTimeout
// throughout span. A site records no obstacles. Its faults leave a majority, so that only a process
// with tickets may have to wait: for nodes that must take a ticket back.
func (p *process) isServedPromptly(span history.Span) bool {
	if recordsObstacles := p.history.Nodes > 0; !recordsObstacles {
		return !p.hasTickets.Load()
	}
	return !p.dead.Load() && p.history.Answering(p.id, span, p.cfg.NodeTimeout/2)
}

// run goes through storms, after each of which everything must work again and nothing may be left,
// and one rush.
func (w *world) run() {
	for i := range 2 {
		w.storm(uint64(i+1) << 16)
		if i == int(w.seed%2) {
			w.rush(w.random(300))
		}
	}
	for _, p := range w.processes {
		if err := p.Load().close(); err != nil {
			w.broken("Close on healthy nodes: %v", err)
		}
	}
	synctest.Wait()
	w.search(true)
	w.tally.simulated = w.now()
	for _, r := range w.history.Check().Results {
		switch r.Name {
		case "readers":
			w.tally.readers = r.Samples
		case "owners":
			w.tally.moved = r.Samples
		}
		for _, problem := range r.Problems {
			w.broken("%s: %s: %s", r.Name, r.Promise, problem.Text)
		}
	}
}

// storm lets clients lock while there are faults, and for some time after.
func (w *world) storm(number uint64) {
	r := w.random(number)
	w.note("a storm begins on %s, MaxTTL %v", names(w.given), w.maxTTL)
	w.excuse, w.begun = false, w.given
	w.job = nil // its key may expire early: the nodes' clocks are set now
	w.victim.Store(w.given[0])
	w.calm.Store(false)
	faults, heal := context.WithTimeout(context.Background(), time.Duration(10+r.IntN(30))*time.Second)
	defer heal()
	work, stop := context.WithCancel(context.Background())
	defer stop()
	idle := w.open(0, redlock.Config{TTL: w.maxTTL, MaxTTL: w.maxTTL, NodeTimeout: timeout, Mode: w.processes[0].Load().cfg.Mode}, w.random(number+400))
	defer idle.close()
	w.lockOnce(idle)
	var clients, faulty sync.WaitGroup
	storm := history.Fault{Name: "storm", Begin: w.now(), Active: w.now()}
	endUpheaval := w.beginUpheaval()
	for i, n := range w.nodes {
		storm.Nodes = append(storm.Nodes, i+1)
		if g := w.groups[n]; g != nil {
			faulty.Go(func() { w.disturbGroup(faults, w.random(number+uint64(i)+600), g) })
		}
	}
	for i, n := range w.servers() {
		if r.IntN(2) == 0 { // no lock is held
			n.SetAhead(w.ahead + time.Duration((r.Float64()-0.5)*0.4*float64(w.maxTTL)))
		}
		clients.Go(func() { w.slew(work, n) })
		faulty.Go(func() { w.disturbNode(faults, w.random(number+uint64(i)+1), n) })
	}
	for _, c := range w.clients {
		clients.Go(func() { c.work(work) })
	}
	if w.spreads && w.history.Work.Keys == nil {
		w.expectWork(w.maxTTL/2 + 2*time.Second)
		for i, p := range w.processes {
			clients.Go(func() { w.shareWork(work, w.random(number+uint64(i)+500), p) })
		}
	}
	if !w.plain && !w.forgets {
		clients.Go(func() { w.stranger(work, r) })
	}
	if w.forces {
		faulty.Go(func() { w.force(faults, w.random(number+200)) })
	}
	for i, p := range w.processes {
		faulty.Go(func() { w.disturbProcess(faults, w.random(number+uint64(i)+100), p) })
	}
	if w.moves {
		for i := range uint64(2) {
			faulty.Go(func() { w.changeNodes(faults, w.random(number+i+300)) })
		}
	}
	faulty.Wait()
	w.endFailovers()
	w.note("the storm is over")
	w.calm.Store(true)
	if w.moves {
		w.endChange(r)
		defer w.stopOthers()()
	}
	endUpheaval()
	// Nodes that restarted grant nothing yet.
	time.Sleep(time.Duration((1+2*drift)*float64(w.maxTTL)) + time.Second + settled)
	w.lockOnce(idle)
	storm.Ending, storm.Recovered = w.now(), w.now()
	w.history.Faults = append(w.history.Faults, storm)
	time.Sleep(w.maxTTL + 5*time.Second)
	stop()
	clients.Wait()
	time.Sleep(settled)
	w.search(false)
}

// beginUpheaval records the faults of a storm that may take a key from any node at any moment: force,
// failovers, changes of the list, and names that lead to wrong nodes. All other faults record their
// own obstacles.
func (w *world) beginUpheaval() (end func()) {
	if !w.forces && !w.moves && !w.misled && w.replicas == 0 {
		return func() {}
	}
	return w.obstruct(history.Obstacle{Kind: history.Forgetful})
}

// obstruct records an obstacle, which lasts from now until end is called.
func (w *world) obstruct(o history.Obstacle) (end func()) {
	o.From = w.now()
	endAt := w.history.Obstruct(o)
	return func() { endAt(w.now()) }
}

// lockOnce lets a process lock that does nothing else during a storm.
func (w *world) lockOnce(idle *process) {
	lease, err := idle.locker.TryLock(context.Background(), "idle")
	if err != nil {
		w.broken("a process that is idle for long follows the nodes: %v", err)
	}
	_ = lease.Unlock(context.Background())
}

// search searches all nodes for keys, now that every lease is over.
func (w *world) search(last bool) {
	for i, n := range w.nodes {
		n = w.master(n)
		var left []string
		for _, key := range n.Keys() {
			if owner, err := n.Get(key); err == nil && key != "job" && !strings.HasPrefix(key, "quorumlock:") && !w.strayTicket(key, owner) {
				left = append(left, fmt.Sprintf("%s of %s for %v", key, owner, n.TTL(key)))
			}
			if strings.HasPrefix(key, readersPrefix) {
				left = append(left, fmt.Sprintf("%s for %v", key, n.TTL(key)))
			}
		}
		switch {
		case last:
			w.history.Searches = append(w.history.Searches, history.Search{Node: i + 1, Keys: left})
		case len(left) > 0 && !w.excuse:
			w.broken("nothing is left after release: node %d still has %q", i+1, left)
		}
	}
}

// strayTicket reports whether owner is a ticket that only a minority has under key. A node that is
// late for the end of a ticket may keep it until redlock doctor runs: see docs/safety.md.
func (w *world) strayTicket(key, owner string) bool {
	count := 0
	for _, n := range w.nodes {
		if value, _ := w.master(n).Get(key); value == owner {
			count++
		}
	}
	return protocol.Value(owner).Ticket() && 2*count <= len(w.nodes)
}

// broken notes a promise that was not kept.
func (w *world) broken(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.tally.problems) < 20 {
		w.tally.problems = append(w.tally.problems, fmt.Sprintf("%.3fs: ", w.now().Seconds())+fmt.Sprintf(format, args...))
	}
}

// failed reports whether a promise was broken.
func (w *world) failed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.tally.problems) > 0
}

// note records a step.
func (w *world) note(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.steps = append(w.steps, event{w.now(), fmt.Sprintf(format, args...)})
}

func (w *world) count(n *int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	*n++
}
