package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains clients that run only around the time of a fault. The site's regular clients are
// rarely in a vulnerable state at the exact moment that a fault occurs.

// witness is the ID of these clients and their processes in the history.
const witness = 10

// deliverTwice creates a ticket and delivers it to two workers, like an at-least-once queue. The
// first worker starts within a second. The second keeps retrying for as long as the first one's lease
// may last. The history shows whether they ever hold the key at the same time.
func (s *site) deliverTwice() {
	key, ctx := fmt.Sprint("twice/", s.now()), context.Background()
	maker := s.launch(witness, s.r)
	maker.hasTickets.Store(true)
	lease, _ := maker.locker.TryLock(ctx, key)
	ticket, err := lease.DetachFor(ctx, 20*time.Second)
	_ = maker.close()
	if err != nil {
		return
	}
	s.count(&s.tally.twice)
	begins, lasts := upTo(s.r, time.Second), s.listTTL
	for i := range 2 {
		p, r := s.launch(witness+i, s.r), s.fork()
		p.hasTickets.Store(true)
		call := resumption(workload.Call{Strategy: workload.Lock, Keys: []string{key}}, ticket)
		call.Use = func(h *workload.Holding) { h.Keep(ctx, time.Second+lasts) }
		s.witnesses.Go(func() {
			defer p.close()
			time.Sleep(begins + time.Duration(i)*exponential(r, lasts/8))
			insist(p, r, call, time.Second+lasts, lasts/8)
		})
	}
}

// holdBarely makes a process lock a key for MaxTTL without renewal, on a bare majority that includes
// n. Meanwhile, another process keeps trying to lock the key. It would succeed too early if n lost
// the key and then waited for less than MaxTTL.
func (s *site) holdBarely(n *memory.Node) {
	key, ttl := fmt.Sprint("bare/", s.now()), s.listTTL
	holder := s.open(witness, redlock.Config{TTL: ttl, MaxTTL: ttl, NodeTimeout: timeout, NoRenew: true}, s.r)
	for _, other := range shuffled(s.r, except(s.given, []*memory.Node{n}))[:(len(s.given)-1)/2] {
		holder.linkTo(other).SetFault(memory.Cut)
	}
	call := workload.Call{Strategy: workload.TryLock, Keys: []string{key}}
	locked, own := make(chan struct{}), s.fork()
	signal := sync.OnceFunc(func() { close(locked) })
	call.Use = func(h *workload.Holding) {
		signal()
		h.Keep(context.Background(), ttl)
	}
	s.witnesses.Go(func() {
		defer holder.close()
		defer signal()
		_ = holder.caller(witness, own).Lock(context.Background(), call)
	})
	<-locked
	rival, r := s.launch(witness+1, s.r), s.fork()
	s.witnesses.Go(func() {
		defer rival.close()
		try := workload.Call{Strategy: workload.TryLock, Keys: call.Keys}
		try.Use = func(h *workload.Holding) { h.Keep(context.Background(), time.Millisecond) }
		insist(rival, r, try, ttl, ttl/8)
	})
}

// insist retries a call, with random pauses of the given mean, until it succeeds or limit elapses.
func insist(p *process, r *rand.Rand, call workload.Call, limit, mean time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	for p.caller(p.id, r).Lock(ctx, call) != nil && timing.Sleep(ctx, exponential(r, mean)) {
	}
}

// slowWriters is a fault in which clients with a long NodeTimeout create tickets over a bad network,
// while doctor runs with a short timeout. For a while, the nodes appear to store the leftovers of a
// used ticket.
func (s *site) slowWriters() bool {
	if len(s.given) < 3 {
		return false
	}
	s.count(&s.tally.faults)
	var writers sync.WaitGroup
	for i := range 2 {
		p := s.open(witness, redlock.Config{TTL: s.listTTL, MaxTTL: s.listTTL, NodeTimeout: 2 * time.Second}, s.r)
		nodes, delay := shuffled(s.r, s.given), upTo(s.r, min(s.listTTL*3/4, p.cfg.NodeTimeout))
		minority := (len(nodes) - 1) / 2
		cut := nodes[:s.r.IntN(minority+1)]
		slow := nodes[len(cut) : len(nodes)-minority]
		s.note("%v does not reach %s, and %s only after %v", p, names(cut), names(slow), delay)
		writers.Go(func() {
			defer p.close()
			s.makeTicket(p, fmt.Sprint(ticketKeys, "slow/", i, "/", s.now()), time.Hour, func() {
				for _, n := range cut {
					p.linkTo(n).SetFault(memory.Cut)
				}
				for _, n := range slow {
					p.linkTo(n).SetFault(memory.Hung)
					time.AfterFunc(delay, func() { p.linkTo(n).SetFault(memory.Healthy) })
				}
			})
		})
	}
	time.Sleep(upTo(s.r, 100*time.Millisecond))
	s.note("doctor")
	s.command(s.listTTL, func(d *inspect.Deployment) { d.Diagnose(context.Background()) })
	writers.Wait()
	return true
}

// linkTo returns the process's link to a server.
func (p *process) linkTo(n *memory.Node) *memory.Link { return p.links[slices.Index(p.nodes, n)] }
