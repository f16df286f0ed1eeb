package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains the simulations of long expiries in Plain mode. They combine a storm's faults with
// long outages and late requests. expiries_call_test.go makes the calls, and expiries_check_test.go lists
// and checks the guarantees. expiries_restarts_test.go adds leases that exhaust the budget for renewals.

var expiries = kind{"Expiries", func(t *testing.T, seed uint64) *simulation {
	r := rand.New(rand.NewPCG(seed, 0))
	ttl := pick(r, 3*time.Second, redlock.DefaultTTL, redlock.DefaultTTL)
	w := newSmallSimulation(t, seed, pick(r, 1, 1, 3, 3, 3, 5), 0, ttl)
	w.plain = true
	w.forgets = r.IntN(4) == 0
	w.gap = pick(r, ttl/3, 2*ttl, 10*ttl)
	w.note("the TTL is %v on %s", ttl, names(w.nodes))

	for i := range 2 {
		w.processes = append(w.processes, new(atomic.Pointer[process]))
		w.processes[i].Store(w.launchSmall(i+1, ttl))
	}
	w.runExpiries(r)
	if len(w.nodes) > 1 && !w.failed() {
		w.runCrowd(w.random(102))
	}
	w.tally.simulated = w.now()
	return w
}}

// A key with a long expiry is neither free too early nor locked for too long, whatever the faults.
func TestExpiries(t *testing.T) { expiries.checkSmall(t) }

// runExpiries starts calls at random times during a period of faults, and checks their keys until the
// nodes have been healthy for a while.
func (w *simulation) runExpiries(r *rand.Rand) {
	checking, stopChecking := context.WithCancel(context.Background())
	defer stopChecking()
	faults, heal := context.WithTimeout(checking, 10*w.maxTTL)
	defer heal()
	var active, background sync.WaitGroup

	for i, n := range w.nodes {
		background.Go(func() { w.slew(checking, n) })
		active.Go(func() { w.disturbNode(faults, w.random(uint64(i)+1), n) })
	}
	// The other process keeps running, so that it has to deliver its releases after every outage.
	active.Go(func() { w.disturbProcess(faults, w.random(100), w.processes[1]) })
	active.Go(func() { w.causeOutages(faults, w.random(101), w.processes[0].Load()) })

	for i := 0; timing.Sleep(faults, exponential(r, w.maxTTL/3)); i++ {
		p := w.processes[pick(r, 0, 0, 1)].Load()
		exits := r.IntN(4) == 0
		if exits {
			p = w.launchSmall(len(w.processes)+1+i, w.maxTTL)
		}

		c := p.newExpiryCall(fmt.Sprintf("long/%03d", i), w.random(r.Uint64()))
		background.Go(func() { c.checkUntil(checking) })
		active.Go(func() { c.runWithTraps(exits) })
		if r.IntN(4) == 0 {
			rival := pick(r, w.processes...).Load()
			after := pick(r, 0, 0, upTo(r, 3*w.maxTTL))
			active.Go(func() { c.contend(rival, after) })
		}
	}

	active.Wait()
	w.note("the faults are over")
	time.Sleep(settled + 2*onSlowestClock(w.maxTTL))
	stopChecking()
	background.Wait()
	for _, p := range w.processes {
		_ = p.Load().close()
	}
}

// causeOutages makes some or all nodes unreachable for up to three TTLs at a time, until ctx is canceled.
func (w *simulation) causeOutages(ctx context.Context, r *rand.Rand, p *process) {
	for timing.Sleep(ctx, exponential(r, 5*w.maxTTL)) {
		w.count(&w.tally.faults)
		nodes := shuffled(r, w.nodes)[:1+r.IntN(len(w.nodes))]

		var end func()
		if r.IntN(6) == 0 {
			end = p.dropDials(nodes)
		} else {
			end = w.setFault(pick(r, memory.Cut, memory.Cut, memory.Hung, memory.DropReplies, memory.BlackHole), nodes...)
		}
		time.Sleep(upTo(r, 3*w.maxTTL))
		end()
	}
}

// dropDials breaks the process's connections to nodes, and makes its dials hang until end is called.
func (p *process) dropDials(nodes []*memory.Node) (end func()) {
	p.note("%s answers no dial of process %d", names(nodes), p.id)
	over := p.obstructNodes(history.Silent, 0, nodes...)
	for _, n := range nodes {
		p.wireTo(n).dropsDials.Store(true)
		p.linkTo(n).Reset()
	}

	return func() {
		for _, n := range nodes {
			p.wireTo(n).dropsDials.Store(false)
		}
		over()
		p.note("%s answers new dials", names(nodes))
	}
}

// keepLongKey is the episode that aims its faults at the last step of a call with a long expiry.
func (e *episode) keepLongKey() {
	c := e.subject.newExpiryCall(e.key, e.random(e.r.Uint64()))
	c.beforeEnd = func() { time.Sleep(e.startTrouble("")) }

	ctx, stop := context.WithCancel(context.Background())
	var checks sync.WaitGroup
	checks.Go(func() { c.checkUntil(ctx) })
	c.run()
	e.awaitCalm()
	time.Sleep(e.maxTTL)
	stop()
	checks.Wait()

	_ = c.state().lease.Unlock(context.Background()) // Its renewals would disturb later episodes.
}
