package sim

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file makes the nodes' addresses lead to other servers during a storm (R2). As with DNS, such a change
// affects only new connections. The rest of the simulator identifies a node by its first server.

// hostName is the address of a node that has a spare server.
type hostName struct {
	servers []*memory.Node // the node's first server, and the spare one
	cache   *memory.Node   // another application's server, which cannot be a node; may be nil

	target atomic.Pointer[memory.Node]
	// cached, if not nil, is the server that the name leads to for odd-numbered processes.
	cached atomic.Pointer[memory.Node]
}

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

		switch r.IntN(6) {
		case 0:
			w.note("the address of %s moves to an empty server", node)
			next.Restart(true)
			h.target.Store(next)
		case 1:
			w.note("the address of %s moves to its other server, which keeps its data", node)
			h.target.Store(next)
		case 2:
			w.note("the address of %s leads to a stranger for %v", node, lasts)
			next.Restart(true)
			h.target.Store(pick(r, next, cmp.Or(h.cache, next)))
			old.Reset()
			timing.Sleep(ctx, lasts)
			h.target.Store(old)
		case 3:
			w.note("the server of %s is partitioned and replaced, and returns after %v", node, lasts)
			old.SetFault(memory.Hung)
			next.Restart(true)
			h.target.Store(next)
			timing.Sleep(ctx, lasts)
			old.SetFault(memory.Healthy)
		default:
			w.note("the address of %s leads to its other server for some processes, for %v", node, lasts)
			h.cached.Store(next)
			old.Reset()
			timing.Sleep(ctx, lasts)
			h.cached.Store(nil)
		}
	}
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

		for _, exchanged := range []*[]*memory.Node{&pair, nil} {
			w.note("the addresses of %s exchange their servers", names(pair))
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

// resolve returns the server that a node's address leads to for this process.
func (p *process) resolve(n *memory.Node) *memory.Node {
	if pair := p.exchanged.Load(); pair != nil && slices.Contains(*pair, n) {
		n = except(*pair, []*memory.Node{n})[0]
	}
	if h := p.hostNames[n]; h != nil && p.id%2 == 1 {
		if cached := h.cached.Load(); cached != nil {
			return cached
		}
	}
	return p.reached(n)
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
	deadline := time.Now().Add(limit)
	var all sync.WaitGroup
	for _, p := range processes {
		all.Go(func() {
			for err := p.lockOnAllNodes(); err != nil; err = p.lockOnAllNodes() {
				if time.Now().After(deadline) {
					health, _ := p.locker.Check(context.Background())
					w.broken("every node is usable %v after its address has settled: %v: %v: %v", limit, p, err, health.Nodes)
					return
				}
				time.Sleep(time.Second)
			}
		})
	}
	all.Wait()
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
