package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/spread/assign"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// tenantPrefix and tenants define the keys that the processes share with Spread. The keys cannot be
// divided evenly between either two or three participants.
const tenantPrefix = "tenants/"

var tenants = []string{"a", "b", "c", "d", "e"}

var errTenant = errors.New("the database is away")

// expectWork tells the history checker that the processes share the tenants, and how soon after a
// change each must hold its share.
func (w *simulation) expectWork(settle time.Duration) {
	w.history.Work.Settle = settle
	for _, tenant := range tenants {
		w.history.Work.Keys = append(w.history.Work.Keys, tenantPrefix+tenant)
	}
	w.history.Need["served"] = len(tenants)
	w.history.Need["shares"] = 1
}

// shareWork runs Spread in a process, and in each process that replaces it, until ctx is canceled. A
// replaced process keeps participating until its locker is closed. While faults are active,
// participants also leave and rejoin.
func (w *simulation) shareWork(ctx context.Context, r *rand.Rand, current *atomic.Pointer[process]) {
	var members sync.WaitGroup
	defer members.Wait()
	for ctx.Err() == nil {
		p := current.Load()
		stay, leave := context.WithCancel(ctx)
		caller := p.caller(100+p.id, r).Fork()
		members.Go(func() {
			defer leave()
			p.spread(stay, caller)
		})
		for p.replaced.Err() == nil && stay.Err() == nil {
			limited, cancel := context.WithTimeout(stay, exponential(r, 20*time.Second))
			select {
			case <-p.replaced.Done():
			case <-limited.Done():
				if !w.calm.Load() {
					leave()
				}
			}
			cancel()
		}
		timing.Sleep(ctx, upTo(r, time.Second))
	}
}

// spread makes one call to Spread. While faults are active, its list may fail or omit a key, and its
// function may return early.
func (p *process) spread(ctx context.Context, caller *workload.Client) {
	lister := caller.Fork().Random
	list := func(context.Context) ([]string, error) {
		switch {
		case p.calm.Load():
			return tenants, nil
		case lister.IntN(10) == 0:
			return nil, errTenant
		case lister.IntN(20) == 0:
			return shuffled(lister, tenants)[1:], nil
		}
		return tenants, nil
	}
	var failures atomic.Int64 // kept low, because each doubles the backoff and three move the key
	serve := func(ctx context.Context, h *workload.Holding) error {
		r := h.Random()
		if p.calm.Load() || r.IntN(3) > 0 {
			p.serve(ctx, h)
			return nil
		}
		h.Keep(ctx, upTo(r, time.Second))
		if failures.Add(1) <= 2 {
			return errTenant
		}
		return nil
	}
	record := func(m history.Member) {
		if m.Until != 0 {
			p.history.AddMember(m)
		}
	}
	err := caller.Spread(ctx, workload.Member{
		Prefix: tenantPrefix, List: list, Serve: serve, Linger: 100 * time.Millisecond, Record: record,
		WarmUp: p.cfg.TTL / 5, // with a full TTL, a late joiner would get its share only after the storm
	})
	if p.closed.Load() && errors.Is(err, redlock.ErrClosed) {
		return
	}
	if err != nil || ctx.Err() == nil {
		p.broken("Spread goes on until its context ends, and returns nil: got %v", err)
	}
}

// serve works on a key until it is told to stop. With NoRenew, it renews the lease itself.
func (p *process) serve(ctx context.Context, h *workload.Holding) {
	for ctx.Err() == nil && h.Lease.Err() == nil {
		h.Keep(ctx, h.Lease.TTL()/3)
		if p.cfg.NoRenew {
			_ = h.TrustDuring(func() error { return h.Lease.Extend(ctx) }) // a failure surfaces when the lease expires
		}
	}
	if timing.Sleep(ctx, 1) {
		p.broken("the context of a function of Spread goes on after its lease: %v", h.Lease.Err())
	}
}

// The set of participants determines only who tries to lock a key. While the nodes report the wrong
// participants, keys move back and forth, but no key ever has two owners. Afterwards, each
// participant gets its share.
func TestWrongMembers(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates much work")
	}
	for s := *seed; s < *seed+3; s++ {
		inBubble(t, func(t *testing.T) {
			w := newSimulation(t, 42*s+5) // a seed with fencing tokens and a fixed list of nodes
			w.wrongMembers()
			for _, result := range w.history.Check().Results {
				if !slices.Contains([]string{"owners", "fences", "served", "shares"}, result.Name) {
					continue // only Spread takes locks
				}
				t.Logf("seed %d: %s: %s", s, result.Name, result.Saw)
				for _, problem := range result.Problems {
					w.broken("%s: %s: %s", result.Name, result.Promise, problem.Text)
				}
			}
			for _, problem := range w.tally.problems {
				t.Errorf("seed %d: %s", s, problem)
			}
		})
	}
}

// wrongMembers makes the processes share the tenants on healthy nodes, whose participant lists are
// corrupted for at least ten times MaxTTL and then left to recover.
func (w *simulation) wrongMembers() {
	r := w.random(500)
	w.calm.Store(true)
	w.expectWork(2 * w.maxTTL)
	w.history.Need["owners"] = 4 * len(tenants) // proves that the corruption had an effect
	ctx, stop := context.WithCancel(context.Background())
	var members sync.WaitGroup
	for i, p := range w.processes {
		members.Go(func() { w.shareWork(ctx, w.random(501+uint64(i)), p) })
	}
	fault := history.Fault{Name: "wrong members", Begin: w.now()}
	lasts := max(10*w.maxTTL, 40*time.Second) // In 20 s, two processes sometimes hand over too few keys.
	for w.now() < fault.Begin+lasts {
		time.Sleep(upTo(r, w.maxTTL/10))
		falsify := w.falsehood(r)
		for _, n := range w.nodes {
			if r.IntN(5) == 0 { // make the nodes disagree with each other too
				falsify = w.falsehood(r)
			}
			falsify(n)
		}
	}
	fault.Recovered = w.now()
	w.history.Faults = append(w.history.Faults, fault)
	time.Sleep(3 * w.maxTTL)
	stop()
	members.Wait()
	for _, p := range w.processes {
		_ = p.Load().close()
	}
}

// falsehood returns a function that corrupts a node's participant list in a randomly chosen way.
func (w *simulation) falsehood(r *rand.Rand) func(*memory.Node) {
	const key = "quorumlock:members:" + tenantPrefix
	which, lasts := r.IntN(100), upTo(r, w.maxTTL/2)
	ghost := assign.Participant{ID: fmt.Sprint("ghost-", which)}
	change := func(n *memory.Node, to func(id string)) {
		if ids, _ := n.HKeys(key); len(ids) > 0 {
			to(ids[which%len(ids)])
		}
	}
	switch r.IntN(5) {
	case 0: // each process appears to be alone
		return func(n *memory.Node) { n.Del(key) }
	case 1: // a participant is missing
		return func(n *memory.Node) { change(n, func(id string) { n.HDel(key, id) }) }
	case 2: // a report is malformed
		return func(n *memory.Node) { change(n, func(id string) { n.HSet(key, id, "nonsense") }) }
	}
	return func(n *memory.Node) { // a phantom participant that takes no keys
		n.HSet(key, ghost.ID, fmt.Sprint(n.Now().Add(lasts).UnixMicro(), " ", ghost))
	}
}
