package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file makes the calls of one process overlap, so that it writes requests early, while its
// connection is still waiting for a reply. Random faults would rarely hit those few milliseconds, so
// traps aim at them. harness_wire_test.go recognizes early writes.

// overlapCalls adds bursts of calls for the shared keys to a storm, until ctx is canceled.
func (w *simulation) overlapCalls(ctx context.Context, r *rand.Rand) {
	for timing.Sleep(ctx, exponential(r, 2*time.Second)) {
		current := pick(r, w.processes...)
		p := current.Load()
		n := pick(r, w.nodes...)
		p.wireTo(n).setTrap(&trap{early: true, spring: func(connection *memory.Link) {
			w.note("an early write of process %d to %s breaks its connection", p.id, names([]*memory.Node{n}))
			p.obstructFor(n, usualTrip)
			connection.Reset()
		}})

		var burst sync.WaitGroup
		for i := range 4 {
			c := &client{simulation: w, id: len(w.clients) + 1 + i, process: current, r: w.random(r.Uint64())}
			burst.Go(func() {
				limited, cancel := context.WithTimeout(ctx, timeout)
				defer cancel()
				c.lock(limited, p)
			})
			time.Sleep(exponential(r, p.linkTo(n).Delay()))
		}
		time.Sleep(usualTrip)
		p.wireTo(n).setTrap(nil)
		burst.Wait()
	}
}

// overlap has the subject try a mix of free keys and keys that the witness holds, first on healthy nodes
// and then with faults. A reply that is matched to the wrong request gives a call the wrong result.
func (e *episode) overlap() {
	trip := pick(e.r, 2*time.Millisecond, 20*time.Millisecond, 70*time.Millisecond)
	defer e.obstructNodes(history.Slow, trip, e.nodes...)()

	// A process judges a node's distance by its fastest round trip, so it must be distant from the start.
	_ = e.subject.close()
	e.subject = e.open(e.subject.id, e.subject.cfg, e.r)
	for _, link := range e.subject.links {
		link.Slow(trip/2, trip)
	}

	before := e.early.sent.Load()
	e.tryBurst(e.key+"healthy/", trip, false)
	if e.early.sent.Load() == before {
		e.broken("overlapping calls wrote nothing early to healthy nodes that are %v away", trip)
	}

	e.tryBurst(e.key+"faulty/", trip, true)
	e.awaitCalm()
	if e.plain { // A grant that arrives after its release stays for one TTL (R4).
		time.Sleep(onSlowestClock(e.maxTTL))
	}
	for _, n := range e.working {
		for _, key := range n.Keys() {
			if value, err := n.Get(key); err == nil && strings.HasPrefix(key, e.key) {
				e.broken("%s is released, but %s still stores %q for %v", key, names([]*memory.Node{n}), value, n.TTL(key))
			}
		}
	}
}

// tryBurst tries keys with the given prefix, about four per round trip.
func (e *episode) tryBurst(prefix string, trip time.Duration, withFaults bool) {
	ctx := context.Background()
	rivals := make([]*redlock.Lease, 16) // nil for a free key
	for i := range rivals {
		if e.r.IntN(3) == 0 {
			rivals[i], _ = e.witness.locker.TryLock(ctx, fmt.Sprint(prefix, i))
			defer rivals[i].Unlock(ctx)
		}
	}

	// Only a connection that is open and has its scripts writes early.
	_ = e.caller().Lock(ctx, workload.Call{Strategy: workload.Lock, Keys: []string{prefix}, Release: unlockAndWait})
	if withFaults {
		e.trouble.forgets = !e.plain && e.r.IntN(4) == 0
		for _, n := range e.working[:1+e.r.IntN(len(e.working))] {
			e.subject.wireTo(n).setTrap(e.drawEarlyTrap(n, trip))
			defer e.subject.wireTo(n).setTrap(nil)
		}
	}

	var burst sync.WaitGroup
	for i, rival := range rivals {
		c := e.caller()
		key := fmt.Sprint(prefix, i)
		burst.Go(func() {
			err := e.tryBeside(c, key, rival)
			if rival == nil && err != nil && (!withFaults || errors.Is(err, redlock.ErrHeld)) {
				e.broken("%s is free, but an overlapping call got %v", key, err)
			}
		})
		time.Sleep(upTo(e.r, trip/2))
	}
	burst.Wait()
}

// tryBeside tries a key once, and checks a success against the nodes and the rival's lease, which may be nil.
func (e *episode) tryBeside(c *workload.Client, key string, rival *redlock.Lease) error {
	call := workload.Call{Strategy: workload.TryLock, Keys: []string{key}, Release: unlockAndWait}
	call.Use = func(h *workload.Holding) {
		if rival.Err() == nil {
			e.broken("an overlapping call got %s, which the witness holds", key)
		}

		var holders []*memory.Node
		for _, n := range e.nodes {
			if holds(n, key, h.Lease.Owner()) {
				holders = append(holders, n)
			}
		}
		if !isMajority(holders, e.nodes) && !e.trouble.forgets {
			e.broken("an overlapping call got %s, but only %s store it", key, names(holders))
		}
	}
	return c.Lock(context.Background(), call)
}

// drawEarlyTrap returns a trap that starts a fault within a round trip of one of the next early writes to n.
func (e *episode) drawEarlyTrap(n *memory.Node, trip time.Duration) *trap {
	after := pick(e.r, 0, 0, upTo(e.r, trip))
	lasts := upTo(e.r, pick(e.r, trip, 2*time.Second, 2*time.Second))
	fault := pick(e.r, memory.Cut, memory.Cut, memory.Hung, memory.Hung, memory.DropReplies, memory.BlackHole)
	hitsNode := e.r.IntN(2) == 0

	return &trap{early: true, passes: e.r.IntN(4), spring: func(connection *memory.Link) {
		e.count(&e.tally.faults)
		e.trouble.running.Go(func() {
			time.Sleep(after)
			switch {
			case e.trouble.forgets:
				e.note("%s restarts empty", names([]*memory.Node{n}))
				e.obstructNodes(history.Forgetful, 0, n)()
				n.Restart(true)
			case hitsNode:
				defer e.setFault(fault, n)()
				time.Sleep(lasts)
			default:
				e.subject.disturbConnection(n, connection, fault, lasts)
			}
		})
	}}
}

// earlyTally adds up the [earlyWrites] of the simulations in one mode.
type earlyTally struct{ simulations, sent, interrupted int64 }

func (t *tally) addEarlyWrites(w *simulation) {
	sum := &t.earlyFenced
	if w.plain {
		sum = &t.earlyPlain
	}
	sum.simulations++
	sum.sent += w.early.sent.Load()
	sum.interrupted += w.early.interrupted.Load()
}

// checkEarlyWrites fails the test unless faults have interrupted early writes in both modes.
func (t *tally) checkEarlyWrites(test *testing.T) {
	// In a single simulation, all nodes may be too near, or every fault may miss.
	const enough = 8

	check := func(mode string, sum earlyTally) {
		test.Logf("%s: %d early writes in %d simulations, %d interrupted by a fault", mode, sum.sent, sum.simulations, sum.interrupted)
		if sum.interrupted == 0 && sum.simulations >= enough && !test.Failed() {
			test.Errorf("no fault interrupted an early write in %s mode: the test shows too little", mode)
		}
	}
	check("Fenced", t.earlyFenced)
	check("Plain", t.earlyPlain)
}
