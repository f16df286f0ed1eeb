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
	"github.com/redis/go-redis/v9/maintnotifications"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/redlock"
)

const (
	timeout = 300 * time.Millisecond // NodeTimeout
	// drift is the maximum relative difference between clock rates.
	drift = 0.2
	// settled is how long healthy nodes need to receive every pending release.
	settled = 3 * time.Second
	// usualTrip is the longest round trip on a healthy link.
	usualTrip = 20 * time.Millisecond
)

// keys are the keys that clients lock. The first two share a fencing token counter.
var keys = []string{"byt", "daa", "other"}

// shared determines how often clients choose each key.
var shared = workload.Keys{Single: append([]string{keys[0]}, keys...), Sets: keys, Semaphore: "slots"}

// simulation holds the nodes, processes and clients generated from one seed.
type simulation struct {
	t            *testing.T
	seed         uint64
	start        time.Time
	history      history.History
	nodes        []*memory.Node
	maxTTL       time.Duration
	moves        bool // the list of nodes changes
	plain        bool
	forgets      bool                        // nodes may lose their data
	misled       bool                        // addresses may point to the wrong node; excludes data loss
	elects       bool                        // all clients campaign
	reads        bool                        // most calls take read locks
	spreads      bool                        // the processes share keys with Spread during the first storm
	forces       bool                        // keys are force-unlocked
	victim       atomic.Pointer[memory.Node] // the last node to lose its data during a membership change
	ahead        time.Duration               // how far the nodes' clocks are ahead of the clients'
	clients      []*client
	calm         atomic.Bool   // no faults are active, so clients slow down
	unconfigured atomic.Bool   // the nodes lost their configuration, and may refuse clients until it is restored
	gap          time.Duration // mean time between a node's faults
	// processes can be replaced at any time.
	processes []*atomic.Pointer[process]

	replicas int                     // replicas per node, and the Replicas setting
	groups   map[*memory.Node]*group // by node; empty without replicas

	hostNames map[*memory.Node]*hostName              // by node; empty unless addresses lead to other servers
	redirects sync.Map                                // by address, the *memory.Node that it leads to for now
	exchanged atomic.Pointer[map[string]*memory.Node] // by address, the other node to whose server it leads; may be nil

	listedTwiceAt time.Duration // the end of the first storm that left an address listed for two nodes, or 0

	writes      writes
	early       earlyWrites
	expiryCalls sync.Map // *expiryCall by key

	mu     sync.Mutex
	tally  tally   // guarded by mu
	steps  []event // guarded by mu; the event log, for debugging failures
	excuse bool    // guarded by mu; keys may legitimately remain until they expire
	job    *job    // guarded by mu; the most recent job
	// given lists the nodes as of the last membership change. New processes are configured with their
	// addresses.
	given []*memory.Node // guarded by mu
	begun []*memory.Node // the value of given when the storm began
	// listTTL is the deployment's MaxTTL as of the last change.
	listTTL time.Duration // guarded by mu
}

// newSimulation generates a random simulation. It must be called inside a synctest bubble.
func newSimulation(t *testing.T, seed uint64) *simulation {
	w := &simulation{t: t, seed: seed, start: time.Now(), plain: seed%6 == 0, forgets: seed%2 == 1,
		misled: seed%4 == 0 && seed%6 > 0, forces: seed%5 < 2, moves: seed%6 > 0 && seed%7%3 == 1}
	// Plain mode does not detect data loss, so its seeds are among those that lose none.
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
		w.maxTTL = min(w.maxTTL, 5*time.Second) // Leave time for several restart waits per storm.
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
	if w.replicas == 0 && seed%4 == 3 { // These seeds lose data, which is what a new server amounts to.
		w.addSpares()
	}
	w.listTTL = w.maxTTL
	w.history.Nodes, w.history.Plain = len(w.nodes), w.plain
	if !w.plain {
		w.history.Need = map[string]int{"readers": 1}
	}
	w.history.Drift = time.Duration(drift * float64(w.maxTTL))
	w.history.Timeout, w.history.RoundTrip = timeout, usualTrip
	w.history.Recovery = w.maxTTL + 2*timeout
	if w.moves { // a process may miss a notification, and retries after 2 s
		w.history.Recovery += 3 * time.Second
	}
	for i := range 2 + r.IntN(2) {
		p := w.draw(i+1, r)
		w.processes = append(w.processes, new(atomic.Pointer[process]))
		w.processes[i].Store(p)
		for range 1 + r.IntN(2) {
			id := len(w.clients) + 1
			w.clients = append(w.clients, &client{simulation: w, id: id, process: w.processes[i], r: w.random(uint64(id))})
		}
	}
	if err := w.processes[0].Load().locker.SkipRestartWait(context.Background()); err != nil {
		t.Fatal(err)
	}
	return w
}

// random returns a separate random source for each purpose, so that adding a draw to one does not
// affect the others.
func (w *simulation) random(purpose uint64) *rand.Rand { return rand.New(rand.NewPCG(w.seed, purpose)) }

// keepsKeys reports whether a key stays on a node until it expires or its holder releases it.
func (w *simulation) keepsKeys() bool { return !w.forgets && !w.forces && !w.moves && w.replicas == 0 }

func (w *simulation) now() time.Duration { return time.Since(w.start) }

// process is a locker with its own network links.
type process struct {
	*simulation
	id          int
	cfg         redlock.Config
	addrs       []*memory.Node              // the nodes whose addresses it was given
	links       []*memory.Link              // indexed like nodes
	wires       []*wire                     // indexed like nodes
	wrong       atomic.Pointer[memory.Link] // the link of an address that points to the wrong member
	late        atomic.Pointer[lateness]    // nil unless some of its requests are delayed
	locker      *redlock.Locker
	semaphore   *redlock.Semaphore
	closed      atomic.Bool
	dead        atomic.Bool // permanently cut off from all nodes
	hasTickets  atomic.Bool
	hasExpiries atomic.Bool
	replaced    context.Context // canceled when another process replaces it
	replace     context.CancelFunc
}

func (p *process) String() string {
	return fmt.Sprintf("process %d (%s, MaxTTL %v, TTL %v, NodeTimeout %v)", p.id, names(p.addrs), p.cfg.MaxTTL, p.cfg.TTL, p.cfg.NodeTimeout)
}

// draw starts the first process with the given ID, using random settings.
func (w *simulation) draw(id int, r *rand.Rand) *process {
	cfg := redlock.Config{
		TTL:    time.Duration(float64(w.maxTTL) * (0.2 + 0.8*r.Float64())).Truncate(time.Millisecond),
		MaxTTL: w.maxTTL, NodeTimeout: timeout, NoRenew: r.IntN(3) == 0, Mode: w.mode(),
	}
	return w.open(id, cfg, r)
}

func (w *simulation) mode() redlock.Mode {
	if w.plain {
		return redlock.Plain
	}
	return redlock.Fenced
}

// list returns the nodes as of the last membership change.
func (w *simulation) list() []*memory.Node {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.given
}

// open starts a process with the addresses of all nodes.
func (w *simulation) open(id int, cfg redlock.Config, r *rand.Rand) *process {
	return w.openAt(w.list(), id, cfg, r)
}

func (w *simulation) openAt(addrs []*memory.Node, id int, cfg redlock.Config, r *rand.Rand) *process {
	cfg.Name = fmt.Sprint("process ", id) // the default includes the PID, which is not deterministic
	if id == 1 || w.forgets {             // Others follow the nodes, which is safe only without data loss (A7).
		cfg.Replicas = w.replicas
	}
	p := &process{simulation: w, id: id, cfg: cfg, addrs: addrs}
	p.replaced, p.replace = context.WithCancel(context.Background())
	for range w.nodes {
		link := &memory.Link{}
		link.Slow(min(exponential(r, time.Millisecond), usualTrip/2), 0)
		p.links = append(p.links, link)
		p.wires = append(p.wires, &wire{early: &w.early})
	}
	p.locker = p.dial()
	p.semaphore = p.locker.Semaphore(shared.Semaphore, workload.Slots)
	return p
}

// options returns the options for connecting to the process's configured nodes. Their Dialer can also
// reach all other nodes.
func (p *process) options() (to []*redis.Options) {
	other := p.addrs[0]
	for _, n := range p.addrs {
		to = append(to, &redis.Options{Addr: p.nameOf(n), MaxRetries: -1, DialerRetries: 1, ContextTimeoutEnabled: true, PoolSize: 1000, PipelinePoolSize: -1,
			// go-redis holds a mutex while it asks for these notifications. If Close waited for it, fake time would stop.
			MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
			Dialer: func(ctx context.Context, _, addr string) (net.Conn, error) {
				i := slices.IndexFunc(p.nodes, func(n *memory.Node) bool { return n.Name == addr || n.Name == "1"+addr })
				n, link := p.nodes[i], p.links[i]
				if link == p.wrong.Load() && addr == p.nameOf(n) {
					n = other
				}
				n = p.resolve(n, addr)
				if late := p.late.Load(); late != nil {
					return late.dial(ctx, n, link)
				}
				return p.wires[i].dial(ctx, n, link)
			}})
	}
	return to
}

// nameOf returns the address that the process uses for a node. Odd-numbered processes use the second one.
func (p *process) nameOf(n *memory.Node) string { return addrsOf(n)[p.id%2] }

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

// close closes the process's locker. Close waits for a majority that is slow or hangs (R9), and for
// any node that may store a key with a long expiry. Otherwise it returns within a few timeouts.
func (p *process) close() error {
	p.closed.Store(true)
	began := p.now()
	err := p.locker.Close()
	closing := history.Span{From: began, Until: p.now()}
	limit := 6 * p.cfg.NodeTimeout
	mayAwaitLongKey := p.hasExpiries.Load() && !p.allAreCalmSince(began-settled)
	if mayAwaitLongKey || !p.isServedPromptly(closing) {
		limit += max(10*p.cfg.NodeTimeout, 5*time.Second)
	}
	if took := closing.Until - began; took > limit {
		p.broken("Close took %v with a NodeTimeout of %v, and may take %v", took, p.cfg.NodeTimeout, limit)
	}
	if p.id != 0 { // Close has released its leases.
		p.history.Obstruct(history.Obstacle{Kind: history.Forgetful, Process: p.id, Span: closing})(closing.Until)
	}
	return err
}

// isServedPromptly reports whether a majority replied to the process within its NodeTimeout
// throughout span. A site does not record obstacles. Its faults leave a majority available, so a
// process may have to wait only if it is cut off, or for the nodes that must undo a ticket.
func (p *process) isServedPromptly(span history.Span) bool {
	if recordsObstacles := p.history.Nodes > 0; !recordsObstacles {
		return !p.dead.Load() && !p.hasTickets.Load()
	}

	roundTrip := p.cfg.NodeTimeout / 2
	if p.hasTickets.Load() { // Close repairs the tickets that a node has missed, which can take ten more round trips.
		roundTrip /= 2
	}
	return !p.dead.Load() && p.history.Answering(p.id, span, roundTrip)
}

// run runs two storms and one rush. After each storm, locking must work again and no keys may be left
// behind.
func (w *simulation) run() {
	for i := range 2 {
		w.storm(uint64(i+1) << 16)
		if i == int(w.seed%2) {
			w.rush(w.random(300))
		}
	}
	for _, p := range w.processes {
		if err := p.Load().close(); err != nil {
			w.stalled("Close on healthy nodes: %v", err)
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
			w.recordProblem(r, problem)
		}
	}
}

// storm runs the clients during a period of faults, and for some time afterwards.
func (w *simulation) storm(number uint64) {
	r := w.random(number)
	w.note("a storm begins on %s, MaxTTL %v", names(w.given), w.maxTTL)
	w.excuse, w.begun = false, w.given
	w.job = nil // its key may expire early, because the nodes' clocks are about to be set
	w.victim.Store(w.given[0])
	w.calm.Store(false)
	faults, heal := context.WithTimeout(context.Background(), time.Duration(10+r.IntN(30))*time.Second)
	defer heal()
	work, stop := context.WithCancel(context.Background())
	defer stop()
	idle := w.open(0, redlock.Config{TTL: w.maxTTL, MaxTTL: w.maxTTL, NodeTimeout: timeout, Mode: w.mode()}, w.random(number+400))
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
		if h := w.hostNames[n]; h != nil {
			faulty.Go(func() { w.disturbName(faults, w.random(number+uint64(i)+800), h) })
		}
	}
	if w.exchanges() {
		faulty.Go(func() { w.exchangeAddresses(faults, w.random(number+900)) })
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
	clients.Go(func() { w.overlapCalls(faults, w.random(number+700)) })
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
	if w.listedTwiceAt == 0 && w.addressListedTwice() != "" {
		w.listedTwiceAt = w.now()
	}
	w.calm.Store(true)
	if w.moves {
		w.endChange(r)
		defer w.stopOthers()()
	}
	if w.hostNames != nil {
		w.awaitSettledAddresses(w.random(number + 901))
	}
	endUpheaval()
	// Wait for restarted nodes to finish their restart wait.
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

// beginUpheaval records an obstacle for the faults that can remove a key from any node at any moment:
// forced unlocks, failovers, membership changes, and addresses that point to the wrong server. All
// other faults record their own obstacles.
func (w *simulation) beginUpheaval() (end func()) {
	if !w.forces && !w.moves && !w.misled && w.replicas == 0 && w.hostNames == nil {
		return func() {}
	}
	return w.obstruct(history.Obstacle{Kind: history.Forgetful})
}

// obstruct records an obstacle, which lasts from now until end is called.
func (w *simulation) obstruct(o history.Obstacle) (end func()) {
	o.From = w.now()
	endAt := w.history.Obstruct(o)
	return func() { endAt(w.now()) }
}

// lockOnce locks a key from a process that is otherwise idle during a storm.
func (w *simulation) lockOnce(idle *process) {
	lease, err := idle.locker.TryLock(context.Background(), "idle")
	if err != nil {
		w.broken("a process that is idle for long follows the nodes: %v", err)
	}
	_ = lease.Unlock(context.Background())
}

// search scans all nodes for leftover keys after every lease has been released.
func (w *simulation) search(last bool) {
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

// strayTicket reports whether owner is a ticket that only a minority stores under key. A node that
// misses the use of a ticket may keep it until redlock doctor runs; see docs/safety.md.
func (w *simulation) strayTicket(key, owner string) bool {
	count := 0
	for _, n := range w.nodes {
		if value, _ := w.master(n).Get(key); value == owner {
			count++
		}
	}
	return protocol.Value(owner).Ticket() && 2*count <= len(w.nodes)
}

// broken records a violated guarantee.
func (w *simulation) broken(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.tally.problems) < 20 {
		w.tally.problems = append(w.tally.problems, fmt.Sprintf("%.3fs: ", w.now().Seconds())+fmt.Sprintf(format, args...))
	}
}

// failed reports whether any guarantee was violated.
func (w *simulation) failed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.tally.problems) > 0
}

// note adds an entry to the event log.
func (w *simulation) note(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.steps = append(w.steps, event{w.now(), fmt.Sprintf(format, args...)})
}

func (w *simulation) count(n *int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	*n++
}
