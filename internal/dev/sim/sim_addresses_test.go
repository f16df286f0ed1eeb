package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file makes the nodes' addresses lead to other servers during a storm (R2). As with DNS, such a change
// affects only new connections. The rest of the simulator identifies a node by its first server.
//
// Each node has two addresses, like a host name and an IP address; see [process.nameOf]. They can lead to different
// servers, so processes may disagree on which node a server stands for.

// hostName is the address of a node that has a spare server.
type hostName struct {
	servers []*memory.Node // the node's first server, and the spare one
	cache   *memory.Node   // another application's server, which cannot be a node; may be nil

	target atomic.Pointer[memory.Node]
}

// addrsOf returns a node's two addresses. The second omits the first digit.
func addrsOf(n *memory.Node) [2]string { return [2]string{n.Name, n.Name[1:]} }

// other returns the server that the name does not lead to.
func (h *hostName) other() *memory.Node {
	return except(h.servers, []*memory.Node{h.target.Load()})[0]
}

// addSpares gives spare servers to a minority of the nodes. docs/safety.md does not cover a majority.
func (w *simulation) addSpares() {
	count := len(w.given) / 2
	if w.moves { // Any later list has at least three nodes.
		count = 1
	}

	w.hostNames = make(map[*memory.Node]*hostName)
	for i, n := range w.given[:count] {
		h := &hostName{servers: []*memory.Node{n, w.newNode(i + 10)}}
		h.servers[1].SetAhead(w.ahead)
		h.target.Store(n)
		w.hostNames[n] = h

		// After an exchange, a majority of a process's nodes could reach the cache, and its calls would rightly give up.
		if !w.exchanges() {
			h.cache = w.newNode(i + 20)
			h.cache.SetAhead(w.ahead)
			h.cache.SetInfo(map[string]string{"maxmemory": "1000000000", "maxmemory_policy": "allkeys-lru"})
		}
	}
}

// exchanges reports whether pairs of addresses exchange their servers.
func (w *simulation) exchanges() bool { return w.hostNames != nil && w.seed%8 == 3 }

// disturbName keeps changing where a node's address leads, until ctx is canceled. It leaves the address with
// one of the node's servers.
func (w *simulation) disturbName(ctx context.Context, r *rand.Rand, h *hostName) {
	node := names(h.servers[:1])
	for timing.Sleep(ctx, exponential(r, w.maxTTL)) {
		old, next := h.target.Load(), h.other()
		if w.moves && !w.nextVictim(next) {
			continue
		}

		w.count(&w.tally.faults)
		w.count(&w.tally.repointed)
		w.excused() // A server that a process has left keeps its keys.
		lasts := upTo(r, 4*w.maxTTL)

		switch kind := r.IntN(8); {
		case kind == 0:
			w.note("the address of %s moves to an empty server", node)
			next.Restart(true)
			h.target.Store(next)
		case kind == 1:
			w.note("the address of %s moves to its other server, which keeps its data", node)
			h.target.Store(next)
		case kind == 2:
			w.note("the address of %s leads to a stranger for %v", node, lasts)
			next.Restart(true)
			h.target.Store(pick(r, next, cmp.Or(h.cache, next)))
			old.Reset()
			timing.Sleep(ctx, lasts)
			h.target.Store(old)
		case kind == 3:
			w.note("the server of %s is partitioned and replaced, and returns after %v", node, lasts)
			old.SetFault(memory.Hung)
			next.Restart(true)
			h.target.Store(next)
			timing.Sleep(ctx, lasts)
			old.SetFault(memory.Healthy)
		case kind >= 5 && !w.moves:
			w.reuseAddress(ctx, r, h, lasts)
		default:
			addr := addrsOf(h.servers[0])[r.IntN(2)]
			w.note("%s leads to the other server of %s for %v", addr, node, lasts)
			w.redirects.Store(addr, next)
			old.Reset()
			timing.Sleep(ctx, lasts)
			w.redirects.Delete(addr)
		}
	}
}

// reuseAddress lets a node's other server answer for a while at one of that node's addresses, and at one address of
// another node, as if it had got that node's IP address. The server may become the other node, so it ends up empty.
func (w *simulation) reuseAddress(ctx context.Context, r *rand.Rand, h *hostName, lasts time.Duration) {
	server, kind := h.other(), r.IntN(2)
	neighbor := pick(r, w.list()[len(w.hostNames):]...)
	own, reused := addrsOf(h.servers[0])[kind], addrsOf(neighbor)[1-kind]
	if _, isTaken := w.redirects.LoadOrStore(reused, server); isTaken {
		return
	}

	w.note("%s and %s lead to the other server of %s for %v", own, reused, names(h.servers[:1]), lasts)
	w.redirects.Store(own, server)
	neighbor.Reset()
	h.target.Load().Reset()
	timing.Sleep(ctx, lasts)

	w.redirects.Delete(own)
	w.redirects.Delete(reused)
	server.Restart(true)
}

// exchangeAddresses lets pairs of addresses lead to each other's servers for a while, until ctx is canceled.
func (w *simulation) exchangeAddresses(ctx context.Context, r *rand.Rand) {
	for timing.Sleep(ctx, exponential(r, 10*time.Second)) {
		pair := shuffled(r, w.list())[:2]
		if !w.hasBothNames(pair[0]) || !w.hasBothNames(pair[1]) {
			continue
		}
		w.count(&w.tally.faults)
		w.excused()

		swaps := make(map[string]*memory.Node)
		for _, kind := range pick(r, []int{0}, []int{1}, []int{0, 1}) {
			swaps[addrsOf(pair[0])[kind]] = pair[1]
			swaps[addrsOf(pair[1])[kind]] = pair[0]
		}

		for _, exchanged := range []*map[string]*memory.Node{&swaps, nil} {
			w.note("%v exchange their servers", slices.Sorted(maps.Keys(swaps)))
			w.exchanged.Store(exchanged)
			for _, n := range pair {
				w.master(n).Reset()
			}
			timing.Sleep(ctx, exponential(r, time.Second))
		}
	}
}

// hasBothNames reports whether the list of nodes has both of a node's names. A name that is first used during an
// exchange is listed for the wrong node, and nothing ever removes it.
func (w *simulation) hasBothNames(n *memory.Node) bool {
	list, _ := w.master(n).Get(schema.NodesKey)
	return strings.Contains(list, `"`+n.Name) && strings.Contains(list, `"`+n.Name[1:])
}

// resolve returns the server that addr, one of a node's addresses, leads to for this process.
func (p *process) resolve(n *memory.Node, addr string) *memory.Node {
	if server, ok := p.redirects.Load(addr); ok {
		return server.(*memory.Node)
	}
	if swaps := p.exchanged.Load(); swaps != nil {
		n = cmp.Or((*swaps)[addr], n)
	}
	return p.reached(n)
}

// identity is what a server stores about the node that it stands for.
type identity struct {
	id, generation string
	meta           string
	revision       int // of quorumlock:servers
}

// checkIdentity checks that a server has begun a restart wait if its generation has changed since last (R2). A storm
// rarely turns a violation into two holders, because that also takes a lease on a bare majority and a partition.
// It must not be called while a script is running.
func (w *simulation) checkIdentity(n *memory.Node, last *atomic.Pointer[identity]) {
	now := identityOf(n)
	if meta, _ := n.Get(schema.MetaKey); meta != now.meta { // A script has run between the reads.
		return
	}

	before := last.Swap(&now)
	if before == nil || before.generation == "" || now.revision <= before.revision {
		return
	}
	if now.meta == before.meta && now.generation != before.generation {
		w.broken("a server changes its generation only with a restart wait: %s had %q, and has %q", n.Name, before.generation, now.generation)
	}
}

var serversVersion = regexp.MustCompile(`^(\d+)(/\S+) `)

func identityOf(n *memory.Node) (i identity) {
	i.meta, _ = n.Get(schema.MetaKey)
	list, _ := n.Get(schema.NodesKey)
	i.id, _, _ = strings.Cut(list, " ")

	record, _ := n.Get(schema.ServersKey)
	version := serversVersion.FindStringSubmatch(record)
	if version == nil {
		return i
	}
	i.revision, _ = strconv.Atoi(version[1])

	newest, _, _ := strings.Cut(record, `"contested"`)
	_, entry, _ := strings.Cut(newest, `"`+i.id+`":"`)
	if entry, _, _ = strings.Cut(entry, `"`); strings.HasSuffix(entry, version[2]) {
		i.generation = entry
	}
	return i
}

// awaitSettledAddresses checks that, after a storm, every process comes to use the servers that the addresses
// lead to. A new process is among them, because the others have no reason to leave a server that works.
func (w *simulation) awaitSettledAddresses(r *rand.Rand) {
	newcomer := w.open(0, redlock.Config{MaxTTL: w.maxTTL, NodeTimeout: timeout}, r)
	defer newcomer.close()
	processes := []*process{newcomer}
	for _, p := range w.processes {
		processes = append(processes, p.Load())
	}

	// A superseded server may have to finish one restart wait before it can begin the next.
	limit := 2*restartWait(w.maxTTL) + 3*slack
	err := awaitAllNodes(processes, limit)
	for range w.list() { // Doctor gives one step at a time: one for each superseded server, and a last one.
		if err != nil && w.exchanges() && newcomer.restoreDisplaced() {
			err = awaitAllNodes(processes, limit)
		}
	}
	if err != nil {
		w.stalled("every node is usable %v after its address has settled: %v", limit, err)
	}
}

// awaitAllNodes returns an error for each process that has not locked on all nodes within limit.
func awaitAllNodes(processes []*process, limit time.Duration) error {
	deadline := time.Now().Add(limit)
	errs := make([]error, len(processes))
	var all sync.WaitGroup
	for i, p := range processes {
		all.Go(func() {
			for err := p.lockOnAllNodes(); err != nil; err = p.lockOnAllNodes() {
				if time.Now().After(deadline) {
					health, _ := p.locker.Check(context.Background())
					errs[i] = fmt.Errorf("%v: %v: %v", p, err, health.Nodes)
					return
				}
				time.Sleep(time.Second)
			}
		})
	}
	all.Wait()
	return errors.Join(errs...)
}

var advisedList = regexp.MustCompile(`redlock nodes set (\S+)`)

// restoreDisplaced follows doctor's advice for a displaced node, and reports whether doctor has found one.
//
// An empty or superseded server can become the other node during an exchange, and then returns to its own address
// with that identity. The node that is listed there needs an operator; see inspect/doctor_swapped.go.
func (p *process) restoreDisplaced() bool {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	d := inspect.To(p.options(), p.cfg, func() (*redlock.Locker, error) { return p.dial(), nil })
	defer d.Close()

	found := d.Diagnose(ctx).Findings
	at := slices.IndexFunc(found, func(f inspect.Finding) bool { return f.Check == "addresses" && f.Level == inspect.Problem })
	if at < 0 {
		return false
	}
	do := found[at].Do
	p.note("doctor advises: %s", do)

	for _, command := range advisedList.FindAllStringSubmatch(do, -1) {
		if err := d.Change(ctx, strings.Split(command[1], ","), schema.Settings{}, func(inspect.Step) {}); err != nil {
			p.broken("doctor's advice restores a displaced node: %s: %v", command[0], err)
		}
	}
	_, toReset, _ := strings.Cut(do, "DEL ")
	for _, n := range p.list() {
		if strings.Contains(toReset, addrsOf(n)[1]) { // The other address ends with this one.
			p.master(n).Execute([]string{"DEL", schema.MetaKey, schema.NodesKey})
		}
	}
	return true
}

// lockOnAllNodes locks a new key, and returns an error unless the server at each node's address grants it.
func (p *process) lockOnAllNodes() error {
	ctx := context.Background()
	lease, err := p.locker.TryLock(ctx, fmt.Sprint("settled/", p.id, "/", p.now()))
	if err != nil {
		return err
	}
	defer lease.Unlock(ctx)

	time.Sleep(5 * usualTrip)
	for _, n := range p.list() {
		if !holds(p.master(n), lease.Key(), lease.Owner()) {
			return fmt.Errorf("%s has not granted a lock", names([]*memory.Node{n}))
		}
	}
	return nil
}
