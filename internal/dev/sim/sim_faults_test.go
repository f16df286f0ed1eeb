package sim

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// disturbNode injects a series of faults into a node until ctx is canceled, and leaves the node
// healthy.
func (w *simulation) disturbNode(ctx context.Context, r *rand.Rand, n *memory.Node) {
	for timing.Sleep(ctx, exponential(r, w.gap*time.Duration(1+2*w.replicas))) { // Nodes with replicas also get other faults.
		lasts := 30*time.Millisecond + exponential(r, 600*time.Millisecond)
		if r.IntN(8) == 0 {
			lasts = exponential(r, w.maxTTL)
		}
		w.count(&w.tally.faults)
		note := func(what string) { w.note("%s %s", names([]*memory.Node{n}), what) }
		end := func() {}
		begin := func(kind history.ObstacleKind, roundTrip time.Duration, what string) {
			note(what)
			// A replica maps to node 0, meaning all nodes. Its storm counts as an upheaval anyway.
			end = w.obstruct(history.Obstacle{Kind: kind, Node: slices.Index(w.nodes, n) + 1, RoundTrip: roundTrip})
		}
		switch kind := r.IntN(10); {
		case kind == 0:
			begin(history.Silent, 0, "closes its connections")
			n.Reset()
		case kind <= 2:
			begin(history.Silent, 0, "is cut off")
			n.SetFault(memory.Cut)
			timing.Sleep(ctx, lasts)
		case kind == 3:
			begin(history.Silent, 0, "loses its replies")
			n.SetFault(memory.DropReplies)
			timing.Sleep(ctx, lasts)
		case kind == 4:
			begin(history.Silent, 0, "opens connections late")
			dialing := exponential(r, timeout)
			n.Slow(0, dialing)
			n.Reset()
			timing.Sleep(ctx, lasts)
			time.AfterFunc(dialing, end) // once the last slow dial has completed
		case kind == 5:
			begin(history.Silent, 0, "hangs")
			n.SetFault(memory.Hung)
			timing.Sleep(ctx, lasts)
		case kind == 6:
			delay := exponential(r, timeout/2)
			begin(history.Slow, 2*delay, "is slow")
			n.Slow(delay, 0)
			timing.Sleep(ctx, lasts)
			if r.IntN(2) == 0 {
				end()
				begin(history.Silent, 0, "closes its connections")
				n.Reset() // drops any data in flight
			}
		case kind == 7:
			begin(history.Silent, 0, "stops, and will start with its data")
			n.SetFault(memory.Cut)
			timing.Sleep(ctx, lasts)
			n.Restart(false)
		case kind >= 8 && w.moves && !w.nextVictim(n):
		case kind == 8 && w.forgets:
			begin(history.Forgetful, 0, "stops, and will start empty")
			n.SetFault(memory.Cut)
			timing.Sleep(ctx, lasts)
			n.Restart(true)
		case kind == 9 && w.forgets && !w.moves:
			note("takes a snapshot, and will start with that")
			n.Snapshot()
			timing.Sleep(ctx, lasts)
			begin(history.Forgetful, 0, "starts with its snapshot")
			n.SetFault(memory.Cut)
			n.RestartFromSnapshot()
			w.excused()
		}
		n.Slow(0, 0)
		n.SetFault(memory.Healthy)
		note("is healthy")
		end()
	}
}

// nextVictim reports whether a node may lose its data during a membership change. Nodes lose their
// data one at a time, each only after the previous one has had its configuration restored.
func (w *simulation) nextVictim(n *memory.Node) bool {
	last := w.victim.Load()
	list, _ := last.Get("quorumlock:nodes")
	return strings.Contains(list, "{") && w.victim.CompareAndSwap(last, n)
}

// slew makes a node's clock run fast or slow by almost the maximum allowed drift, until ctx is
// canceled. The clock stays within MaxTTL of the others (A6), even after slew returns.
func (w *simulation) slew(ctx context.Context, n *memory.Node) {
	defer n.SetRate(1)
	for more := true; more; more = timing.Sleep(ctx, w.maxTTL) {
		if n.Now().After(time.Now().Add(w.ahead)) {
			n.SetRate(1 - 0.95*drift)
		} else {
			n.SetRate(1 + 0.95*drift)
		}
	}
}

// disturbProcess repeatedly cuts a process off from some nodes, delays its requests to them, or
// replaces it with a new process, until ctx is canceled.
func (w *simulation) disturbProcess(ctx context.Context, r *rand.Rand, current *atomic.Pointer[process]) {
	for timing.Sleep(ctx, exponential(r, 5*time.Second)) {
		w.count(&w.tally.faults)
		p := current.Load()
		switch r.IntN(5) {
		case 0:
			w.note("process %d ends as it should", p.id)
			current.Store(w.open(p.id, p.cfg, r))
			p.replace()
			if p.close() != nil {
				w.excused() // keys whose release a node missed will expire
			}
		case 1:
			w.note("process %d dies, and its keys will expire", p.id)
			current.Store(w.open(p.id, p.cfg, r))
			p.replace()
			p.die()
			w.excused()
			defer p.close()
		case 2: // an address temporarily points to another member
			if !w.misled {
				continue
			}
			link := p.links[r.IntN(len(p.links))]
			for _, wrong := range []*memory.Link{link, nil} {
				p.wrong.Store(wrong)
				link.Reset()
				timing.Sleep(ctx, exponential(r, w.maxTTL))
			}
		default:
			fault := memory.Cut
			if r.IntN(2) == 0 {
				fault = memory.Hung // simulates a paused process, whose requests arrive late
			}
			var ends []func()
			for i, link := range p.links {
				if r.IntN(2) == 0 {
					ends = append(ends, w.obstruct(history.Obstacle{Kind: history.Silent, Node: i + 1, Process: p.id}))
					w.note("process %d does not reach {%d}; its requests wait: %v", p.id, i+1, fault == memory.Hung)
					link.SetFault(fault)
				}
			}
			timing.Sleep(ctx, exponential(r, []time.Duration{time.Second, w.maxTTL}[r.IntN(2)]))
			for _, link := range p.links {
				link.SetFault(memory.Healthy)
			}
			for _, end := range ends {
				end()
			}
			w.note("process %d reaches all nodes", p.id)
		}
	}
}

// die cuts the process off from all nodes permanently. Its successor has the same ID, so the obstacle
// lasts only until the process's leases have expired.
func (p *process) die() {
	p.dead.Store(true)
	for _, link := range p.links {
		link.SetFault(memory.Cut)
	}
	if p.id != 0 {
		p.history.Obstruct(history.Obstacle{Kind: history.Silent, Process: p.id, Span: history.Span{From: p.now()}})(p.now() + p.cfg.MaxTTL)
	}
}

// force repeatedly force-unlocks random keys, regardless of their holders or state, until ctx is
// canceled. Some nodes may miss the request.
func (w *simulation) force(ctx context.Context, r *rand.Rand) {
	clients := make([]*redis.Client, len(w.nodes))
	for i, n := range w.nodes {
		dial := n.Connect
		if g := w.groups[n]; g != nil {
			dial = g.Dialer()
		}
		clients[i] = redis.NewClient(&redis.Options{Addr: n.Name, Dialer: dial, MaxRetries: -1, DialerRetries: 1, ContextTimeoutEnabled: true})
		defer clients[i].Close()
	}
	for timing.Sleep(ctx, exponential(r, 50*time.Millisecond)) {
		key := append([]string{schema.SlotKey(shared.Semaphore, r.IntN(workload.Slots))}, keys...)[r.IntN(len(keys)+1)]
		ended := make(map[protocol.Value]int)
		for _, c := range clients {
			limited, cancel := context.WithTimeout(ctx, timeout)
			if holder, err := inspect.ForceOn(limited, c, key, "sim", time.Minute); err == nil && holder.OwnerID() != "" {
				ended[holder]++
				if ended[holder] == len(w.nodes)/2+1 {
					w.count(&w.tally.forced)
				}
			}
			cancel()
		}
	}
}

// excused records that keys may legitimately remain until they expire.
func (w *simulation) excused() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.excuse = true
}

func exponential(r *rand.Rand, mean time.Duration) time.Duration {
	return time.Duration(r.ExpFloat64() * float64(mean))
}

// changeNodes runs a series of membership changes until ctx is canceled (R10). Many of them are
// killed partway through.
func (w *simulation) changeNodes(ctx context.Context, r *rand.Rand) {
	for timing.Sleep(ctx, exponential(r, w.maxTTL)) {
		limited, cancel := context.WithTimeout(ctx, exponential(r, 4*w.maxTTL))
		_ = w.change(limited, r)
		cancel()
	}
}

// endChange runs one more membership change on healthy nodes. It must succeed, whatever state earlier
// changes left behind.
func (w *simulation) endChange(r *rand.Rand) {
	limit := 15 * w.maxTTL
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	var errs []error // keep them all, since the last may just be a timeout
	for {
		err := w.change(ctx, r)
		if err == nil {
			return
		}
		errs = append(errs, err)
		w.readList(ctx, r)
		if !timing.Sleep(ctx, time.Second) {
			w.broken("no operator could change the nodes within %v: %v", limit, errs[max(0, len(errs)-3):])
			return
		}
	}
}

// readList looks up the current nodes, as redlock nodes does. An interrupted operator may complete an
// earlier operator's change, so failed changes may have replaced the nodes twice. In that case, all
// the original servers are rejected as belonging to another deployment.
func (w *simulation) readList(ctx context.Context, r *rand.Rand) {
	p := w.open(0, redlock.Config{MaxTTL: w.maxTTL, NodeTimeout: timeout}, r)
	defer p.close()
	list, err := p.locker.Nodes(ctx)
	if err != nil || list.Next != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.given = slices.DeleteFunc(slices.Clone(w.nodes), func(n *memory.Node) bool {
		return !slices.Contains(list.Addrs, n.Name) && !slices.Contains(list.Addrs, n.Name[1:])
	})
}

// change switches to a random set of nodes and possibly a different MaxTTL, as redlock nodes set
// does.
func (w *simulation) change(ctx context.Context, r *rand.Rand) error {
	sizes := []int{1, 2, 3, 3, 5}
	if w.forgets { // a lone node must not lose its data during a change
		sizes = sizes[2:]
	}
	next := make([]*memory.Node, sizes[r.IntN(len(sizes))])
	for i, n := range r.Perm(len(w.nodes))[:len(next)] {
		next[i] = w.nodes[n]
	}
	w.mu.Lock()
	given, others := w.given, w.without(w.begun)
	w.mu.Unlock()
	switch r.IntN(4) {
	case 0: // go back to the previous nodes, even if another change was interrupted
		next = given
	case 1: // replace all the machines that were nodes when the storm began
		if len(others) >= slices.Min(sizes) {
			next = others
		}
	}
	var addrs []string
	for _, n := range next {
		addrs = append(addrs, n.Name)
	}
	settings := schema.Settings{MaxTTL: w.maxTTL / time.Duration(1+r.IntN(2))}
	operator := w.open(0, redlock.Config{MaxTTL: w.maxTTL, NodeTimeout: timeout}, r)
	defer operator.close()
	if r.IntN(2) == 0 { // the operator's process dies without unlocking
		defer context.AfterFunc(ctx, operator.die)()
	}
	d := inspect.To(operator.options(), operator.cfg, func() (*redlock.Locker, error) { return operator.dial(), nil })
	defer d.Close()
	w.note("nodes set %s --max-ttl %v", names(next), settings.MaxTTL)
	err := d.Change(ctx, addrs, settings, func(inspect.Step) {})
	w.note("nodes set %s has ended: %v", names(next), err)
	if err == nil {
		w.count(&w.tally.changes)
		w.mu.Lock()
		defer w.mu.Unlock()
		w.given = next
		w.listTTL = settings.MaxTTL
	}
	return err
}

// without returns all nodes except the given ones.
func (w *simulation) without(these []*memory.Node) []*memory.Node {
	return except(w.nodes, these)
}

// stopOthers stops the servers that are no longer nodes, as an operator would after a change. It
// returns a function that restarts them.
func (w *simulation) stopOthers() (start func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	others := w.without(w.given)
	for _, n := range others {
		w.master(n).SetFault(memory.Cut)
	}
	return func() {
		for _, n := range others {
			w.master(n).SetFault(memory.Healthy)
		}
	}
}
