package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file supports simulations whose nodes are masters with replicas (R12, R13). The rest of the
// simulator identifies such a node by its first server.

// group is the set of servers that make up one node.
type group struct {
	*memory.Group
	// stale, if not nil, is the server that the node's address points to for odd-numbered processes.
	stale atomic.Pointer[memory.Node]
}

// replicate adds replicas to a node.
func (w *simulation) replicate(master *memory.Node) {
	var replicas []*memory.Node
	for i := range w.replicas {
		n := w.newNode(slices.Index(w.nodes, master) + 10*(i+1))
		n.SetAhead(w.ahead)
		replicas = append(replicas, n)
	}
	w.groups[master] = &group{Group: memory.NewGroup(master, replicas...)}
}

// serversOf returns all of a node's servers.
func (w *simulation) serversOf(n *memory.Node) []*memory.Node {
	if g := w.groups[n]; g != nil {
		return g.Servers
	}
	if h := w.hostNames[n]; h != nil {
		return h.servers
	}
	return []*memory.Node{n}
}

// servers returns the servers of all nodes.
func (w *simulation) servers() (all []*memory.Node) {
	for _, n := range w.nodes {
		all = append(all, w.serversOf(n)...)
	}
	return all
}

// master returns the server that a node's address points to.
func (w *simulation) master(n *memory.Node) *memory.Node {
	if g := w.groups[n]; g != nil {
		return g.Addressed()
	}
	if h := w.hostNames[n]; h != nil {
		return h.target.Load()
	}
	return n
}

// reached returns the server that a node's address points to for this process.
func (p *process) reached(n *memory.Node) *memory.Node {
	if g := p.groups[n]; g != nil && p.id%2 == 1 {
		if stale := g.stale.Load(); stale != nil {
			return stale
		}
	}
	return p.master(n)
}

// disturbGroup simulates disagreeing Sentinels and an unreliable network between the servers, until
// ctx is canceled. Old masters keep serving clients, and replicas switch between masters.
func (w *simulation) disturbGroup(ctx context.Context, r *rand.Rand, g *group) {
	for timing.Sleep(ctx, exponential(r, w.gap)) {
		w.count(&w.tally.faults)
		n, masters := pick(r, g.Servers...), g.Masters()
		note := func(what string) { w.note("%s %s", names([]*memory.Node{n}), what) }
		switch kind, master := r.IntN(10), pick(r, masters...); {
		case kind == 0:
			note("lags, if it is a replica")
			g.Stall(n)
		case kind == 1:
			note("loses the connection to its master, if it is a replica")
			g.Disconnect(n)
		case kind == 2:
			note("is promoted, and some clients are led there")
			w.promote(g, n)
			g.stale.Store(n)
		case kind == 3:
			w.split(ctx, r, g)
		case kind == 4:
			note("takes over in a complete failover")
			w.promote(g, n)
			g.Failover(n)
		case kind <= 6 && n != master:
			note(fmt.Sprint("follows ", names([]*memory.Node{master})))
			g.Follow(n, master)
		default:
			w.settle(g)
		}
	}
}

// split moves half of the replicas and the address to a new master, while some clients stay with the
// old one. After about a restart wait, the replicas return to the old master.
func (w *simulation) split(ctx context.Context, r *rand.Rand, g *group) {
	w.settle(g)
	old := g.Addressed()
	others := shuffled(r, except(g.Servers, []*memory.Node{old}))
	next, movers := others[0], others[1:1+len(others)/2]
	w.note("%s is promoted, and followed by %s", names(others[:1]), names(movers))
	w.promote(g, next)
	g.stale.Store(old)
	g.Move(next)
	for _, master := range []*memory.Node{next, old} {
		for _, n := range movers {
			g.Follow(n, master)
		}
		timing.Sleep(ctx, w.maxTTL+upTo(r, w.maxTTL))
		w.note("%s stop following %s", names(movers), names([]*memory.Node{master}))
	}
}

func (w *simulation) promote(g *group, n *memory.Node) {
	if !slices.Contains(g.Masters(), n) {
		g.Promote(n)
		w.count(&w.tally.promotions)
		w.excused() // The new master may have missed a release.
	}
}

// settle restores a node to a single master, which all replicas follow and all clients connect to.
func (w *simulation) settle(g *group) {
	master := g.Addressed()
	w.note("all servers of its node follow %s", names([]*memory.Node{master}))
	w.promote(g, master)
	g.Failover(master)
	g.stale.Store(nil)
}

// endFailovers settles all nodes after a storm. Replicas disconnect their clients, as Sentinel makes
// them do, because a client cannot detect on its own that only its subscription is still connected to
// a demoted master.
func (w *simulation) endFailovers() {
	for _, n := range w.nodes {
		if g := w.groups[n]; g != nil {
			w.settle(g)
			for _, replica := range except(g.Servers, g.Masters()) {
				replica.Reset()
			}
		}
	}
}
