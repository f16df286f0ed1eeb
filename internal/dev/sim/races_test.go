package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains the simulations in which individual requests race for one key. The holder has
// the key on a bare majority, so it sends a regrant to the third node (R6). Each race randomizes
// which requests are delayed, by how much, and which node loses its data.

var races = kind{"Races", func(t *testing.T, seed uint64) *simulation {
	r := rand.New(rand.NewPCG(seed, 0))
	// A vote is trusted for 400 ms without confirmation, which matters most when the TTL is short.
	run, maxTTL := (*track).duel, pick(r, 500*time.Millisecond, 500*time.Millisecond, time.Second, 3*time.Second)
	if r.IntN(2) == 0 {
		run, maxTTL = (*track).relay, pick(r, 3*time.Second, 10*time.Second)
	}
	w := newSmallSimulation(t, seed, 3, 0, maxTTL)
	k := &track{simulation: w, r: r}
	for i := range k.runners {
		k.runners[i] = w.launchSmall(i+1, maxTTL)
	}
	for i := range 6 {
		k.key = fmt.Sprint("race/", i)
		w.note("the race for %s begins", k.key)
		run(k)
		k.heal()
	}
	for _, p := range k.runners {
		_ = p.close()
	}
	w.judgeOnly("exclusion", "fences", "notice")
	return w
}}

// Neither delayed requests nor data loss can give a key two holders or let a ticket be used twice.
func TestRaces(t *testing.T) { races.checkSmall(t) }

// track is a simulation with three processes that run a series of races.
type track struct {
	*simulation
	r       *rand.Rand
	runners [3]*process
	key     string // the key for the current race

	heldMu sync.Mutex
	held   []*memory.Link // guarded by heldMu; the connections with a delayed request
}

// mostly returns likely with probability 3/4, and otherwise a random element of all.
func mostly[T any](r *rand.Rand, likely T, all ...T) T {
	if r.IntN(4) > 0 {
		return likely
	}
	return pick(r, all...)
}

// duel makes a rival try to lock a key that is already held, possibly by a job that outlasts MaxTTL.
// The holder is cut off from one node at first, and from another later. One node restarts and forgets
// the rival's grant.
func (k *track) duel() {
	r, ctx, ttl := k.r, context.Background(), k.maxTTL
	holder, rival := k.runners[0], k.runners[1]
	k.warmUp(holder, rival)
	nodes := shuffled(r, k.nodes)
	missed, left := nodes[0], nodes[1]
	forgets, slow := mostly(r, missed, nodes...), mostly(r, left, nodes...)
	forgets.Snapshot()

	k.note("the holder does not reach %s", names(nodes[:1]))
	holder.linkTo(missed).SetFault(mostly(r, memory.Hung, memory.Cut))
	holder.wireTo(left).setTrap(&trap{key: k.key, passes: mostly(r, 1, 2, 3), spring: func(*memory.Link) {
		k.note("the holder does not reach %s any more", names(nodes[1:2]))
		holder.linkTo(left).SetFault(memory.Cut)
	}})
	job := workload.Once(pick(r, time.Hour, time.Hour, upTo(r, 2*ttl)))
	holds := workload.Call{Strategy: pick(r, job, job, workload.TryLock), Keys: []string{k.key}}
	holds.Use = func(h *workload.Holding) { h.Keep(ctx, 2*ttl) }
	var both sync.WaitGroup
	defer both.Wait()
	holding := holder.caller(1, k.random(r.Uint64()))
	both.Go(func() { _ = holding.Lock(ctx, holds) })

	time.Sleep(max(0, ttl-upTo(r, min(ttl, 600*time.Millisecond))-pick(r, 0, 0, upTo(r, ttl))))
	k.holdUp(rival, slow, 0, 200*time.Millisecond+upTo(r, 250*time.Millisecond))
	tries := workload.Call{Strategy: workload.TryLock, Keys: holds.Keys}
	tries.Use = func(h *workload.Holding) { h.Keep(ctx, ttl/4) }
	trying := rival.caller(2, k.random(r.Uint64()))
	both.Go(func() { _ = trying.Lock(ctx, tries) })

	time.Sleep(exponential(r, 20*time.Millisecond))
	k.note("%s restarts from a snapshot, and the holder reaches it", names([]*memory.Node{forgets}))
	k.count(&k.tally.faults)
	forgets.RestartFromSnapshot()
	holder.linkTo(forgets).SetFault(memory.Healthy)
	both.Wait()
	time.Sleep(restartWait(ttl))
}

// relay makes a holder create a ticket while one of its requests is delayed. A worker that is cut off
// from one node uses the ticket. The delayed request then arrives, and the ticket is delivered a
// second time.
func (k *track) relay() {
	r, ctx := k.r, context.Background()
	maker, first, second := k.runners[0], k.runners[1], k.runners[2]
	k.warmUp(k.runners[:]...)
	missed := pick(r, k.nodes...)
	maker.linkTo(missed).SetFault(mostly(r, memory.Cut, memory.Healthy, memory.Cut))
	lease, err := maker.locker.TryLock(ctx, k.key)
	maker.linkTo(missed).SetFault(memory.Healthy)
	if err != nil {
		k.broken("a minority may fail: %v", err)
		return
	}
	k.count(&k.tally.locks)
	time.Sleep(upTo(r, time.Second))
	k.holdUp(maker, mostly(r, missed, k.nodes...), pick(r, 0, 1, 1, 2), 0)
	for range pick(r, 0, 1, 1, 2) {
		_ = lease.Extend(ctx)
		time.Sleep(exponential(r, 30*time.Millisecond))
	}
	ticket, err := lease.DetachFor(ctx, time.Hour)
	k.note("Detach: %v", err)
	if err != nil {
		return
	}
	time.Sleep(exponential(r, 500*time.Millisecond))

	away := pick(r, k.nodes...)
	k.note("the first worker does not reach %s", names([]*memory.Node{away}))
	first.linkTo(away).SetFault(memory.Cut)
	if r.IntN(4) == 0 {
		k.holdUp(first, pick(r, k.nodes...), r.IntN(3), 0)
	}
	spent := k.useUp(first, ticket)
	time.Sleep(exponential(r, 100*time.Millisecond))
	k.deliver()
	time.Sleep(exponential(r, 100*time.Millisecond))
	for _, ticket := range spent {
		k.count(&k.tally.twice)
		if lease, err := second.locker.Resume(ctx, ticket); err == nil {
			k.broken("a used ticket does not work again if only one node of three has missed its use: it gave a lease of %s", k.key)
			_ = lease.Unlock(ctx)
		}
	}
}

// useUp optionally extends a ticket, and then resumes or unlocks it. It returns the tickets that were
// used.
func (k *track) useUp(p *process, ticket string) (spent []string) {
	ctx := context.Background()
	for range pick(k.r, 0, 0, 1, 2) {
		next, err := p.locker.ExtendTicket(ctx, ticket, redlock.Extension{For: time.Hour})
		k.note("ExtendTicket: %v", err)
		if err == nil {
			spent, ticket = append(spent, ticket), next.Text
		}
	}
	var err error
	if k.r.IntN(2) == 0 {
		_, err = p.locker.UnlockTicket(ctx, ticket)
		k.note("UnlockTicket: %v", err)
	} else {
		call := resumption(workload.Call{Strategy: workload.Lock, Keys: []string{k.key}}, ticket)
		err = p.caller(p.id, k.r).Lock(ctx, call)
		k.note("Resume and Unlock: %v", err)
	}
	if err == nil {
		spent = append(spent, ticket)
	}
	return spent
}

// warmUp makes each process lock a key, so that its connections are open and not idle.
func (k *track) warmUp(processes ...*process) {
	for _, p := range processes {
		lease, err := p.locker.Lock(context.Background(), fmt.Sprint("warm/", p.id))
		if err != nil {
			k.broken("a lock on healthy nodes: %v", err)
		}
		_ = lease.Unlock(context.Background())
	}
	time.Sleep(usualTrip)
}

// holdUp lets the given number of p's requests for the race's key reach n, and then delays the next
// one. If delay is 0, that request waits for [track.deliver].
func (k *track) holdUp(p *process, n *memory.Node, passes int, delay time.Duration) {
	p.wireTo(n).setTrap(&trap{key: k.key, passes: passes, spring: func(connection *memory.Link) {
		k.note("a request of process %d to %s is held up", p.id, names([]*memory.Node{n}))
		k.count(&k.tally.late)
		connection.SetFault(memory.Hung)
		if delay > 0 {
			time.AfterFunc(delay, func() { connection.SetFault(memory.Healthy) })
			return
		}
		k.heldMu.Lock()
		defer k.heldMu.Unlock()
		k.held = append(k.held, connection)
	}})
}

// deliver releases the requests that holdUp is delaying.
func (k *track) deliver() {
	k.heldMu.Lock()
	defer k.heldMu.Unlock()
	for _, connection := range k.held {
		k.note("a late request arrives")
		connection.SetFault(memory.Healthy)
	}
	k.held = nil
}

// heal clears all of a race's faults, and gives the processes time to notice.
func (k *track) heal() {
	for _, p := range k.runners {
		for i := range p.links {
			p.wires[i].setTrap(nil)
			p.links[i].SetFault(memory.Healthy)
		}
	}
	k.deliver()
	time.Sleep(time.Second)
}
