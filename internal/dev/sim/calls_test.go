package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains the simulations that test the library from the caller's point of view. Each
// simulation is a series of episodes. In an episode, one process makes a call, the faults in
// calls_faults_test.go are injected around the time its work finishes, and the result is compared with
// what the nodes store and what another process can do afterwards. The ticket episodes are in
// calls_tickets_test.go, and the memory episodes are in calls_idle_test.go. The nodes have no replicas.

var calls = kind{"Calls", func(t *testing.T, seed uint64) *simulation {
	r := rand.New(rand.NewPCG(seed, 0))
	ttl := pick(r, 3*time.Second, redlock.DefaultTTL, redlock.DefaultTTL, redlock.DefaultMaxTTL)
	w := newSmallSimulation(t, seed, pick(r, 1, 3, 3, 3, 3, 5), 0, ttl)
	w.plain, w.history.Plain = seed%4 == 0, seed%4 == 0
	rate := 1 + pick(r, -0.95, 0, 0.95)*drift
	w.note("the TTL is %v, and the nodes' clocks run at a rate of %.2f", ttl, rate)
	for _, n := range w.nodes {
		n.SetRate(rate)
	}
	s := &stage{simulation: w, r: r, subject: w.launchSmall(1, ttl), witness: w.launchSmall(2, ttl)}
	type play = func(*episode)
	plays := []play{
		(*episode).runFunction, (*episode).runFunction, (*episode).runJob, (*episode).lockAndUnlock, (*episode).closeLocker,
		(*episode).closeUnderFunction, (*episode).expire,
	}
	if w.plain {
		plays = append(plays, (*episode).keepLongKey, (*episode).keepLongKey, (*episode).keepLongKey)
	} else {
		plays = append(plays, (*episode).detach, (*episode).resume, (*episode).resume, (*episode).changeTicket)
	}
	for i := range 10 {
		s.play(fmt.Sprint("call/", i), pick(r, plays...), r.IntN(3) == 0)
	}
	switch r.IntN(14) { // Each of these is more expensive than the rest of the simulation.
	case 0:
		s.play("many", (*episode).handOff, r.IntN(3) == 0)
	case 1:
		s.play("many", (*episode).idleAfterLeases, r.IntN(2) == 0)
	case 2:
		if !w.plain {
			s.play("many", (*episode).idleAfterTickets, true)
		}
	}
	s.play("overlap/", (*episode).overlap, r.IntN(3) == 0)
	_ = s.subject.close()
	_ = s.witness.close()
	w.judgeOnly("fences", "notice", "holders")
	return w
}}

// Calls return within their documented time limits and report accurate results, and past leases do
// not add to the cost of an idle process (R9).
func TestCalls(t *testing.T) { calls.checkSmall(t) }

// stage is a simulation with two processes.
type stage struct {
	*simulation
	r       *rand.Rand
	subject *process // makes the calls under test
	witness *process // checks their effects
}

// episode is a single scenario on a single key.
type episode struct {
	*stage
	key     string
	working []*memory.Node // the nodes that are not down for the whole episode
	trouble trouble
}

// play runs an episode. A minority of the nodes may be down throughout, and the subject may be left
// idle beforehand.
func (s *stage) play(key string, play func(*episode), minorityAway bool) {
	e := &episode{stage: s, key: key, working: shuffled(s.r, s.nodes)}
	defer time.Sleep(settled)
	if minority := (len(s.nodes) - 1) / 2; minority > 0 && minorityAway {
		defer s.setFault(pick(s.r, memory.Cut, memory.Cut, memory.Hung, memory.BlackHole), e.working[:minority]...)()
		e.working = e.working[minority:]
		if s.r.IntN(2) == 0 { // Let the subject discover the failure before the episode.
			_ = e.caller().Lock(context.Background(), workload.Call{Strategy: workload.TryLock, Keys: []string{"warm"}})
		}
	}
	time.Sleep(pick(s.r, 0, upTo(s.r, 2*time.Second), upTo(s.r, 3*s.maxTTL)))
	s.note("the episode of %s begins", key)
	play(e)
	e.trouble.running.Wait()
}

// caller returns a workload client in the subject process.
func (e *episode) caller() *workload.Client {
	c := e.subject.caller(1, e.random(e.r.Uint64()))
	c.ProbeInterval = e.probeInterval()
	c.Checks = workload.Checks{Probed: func(*workload.Holding) { e.observe() }, Unlocked: e.subject.unlocked, Finished: e.subject.finished}
	return c
}

// lock makes a call for the episode's key. Faults start only after the subject holds the key, so the
// call must succeed.
func (e *episode) lock(call workload.Call) {
	call.Keys, call.Own = []string{e.key}, true
	used, use := false, call.Use
	call.Use = func(h *workload.Holding) {
		if isFirst := !used; isFirst && use != nil { // Elect may win another term.
			use(h)
		}
		used = true
	}
	if err := e.caller().Lock(context.Background(), call); err != nil && !used {
		e.broken("a majority is healthy, but locking %s failed: %v", e.key, err)
	}
}

// strategy picks one of the given strategies that the simulation's mode supports.
func (e *episode) strategy(all ...*workload.Strategy) *workload.Strategy {
	return pick(e.r, slices.DeleteFunc(all, func(s *workload.Strategy) bool { return e.plain && s.Fenced })...)
}

// work starts the faults, and holds the lease until the moment that they target.
func (e *episode) work(h *workload.Holding) {
	h.Keep(context.Background(), e.startTrouble(h.Lease.Owner()))
	e.note("the work on %s ends; the lease has %v left", e.key, h.Lease.Left())
	if !errors.Is(h.Lease.Err(), redlock.ErrLost) {
		return
	}
	e.count(&e.tally.lost)
	if wasRefused := e.now() < h.Attempt.Trusted; wasRefused && isMajority(e.keptRecently(), e.nodes) {
		e.broken("the lease on %s was lost within its window, although %s had its key", e.key, names(e.keptRecently()))
	}
}

// runFunction calls Do, RDo, Elect or Lease.Do with a function that may panic.
func (e *episode) runFunction() {
	strategy := e.strategy(workload.Do, workload.Do, workload.RDo, workload.Elect, workload.Lock.WithLeaseDo())
	e.lock(workload.Call{Strategy: strategy, Use: e.work, Panics: e.r.IntN(4) == 0})
	e.expectFree()
}

// lockAndUnlock calls Unlock, sometimes with a context that is already canceled.
func (e *episode) lockAndUnlock() {
	e.lock(workload.Call{Strategy: e.strategy(workload.Lock, workload.Lock, workload.RLock), Use: e.work, Release: e.unlock})
	e.expectFree()
}

func (e *episode) unlock(h *workload.Holding) {
	if e.r.IntN(4) == 0 {
		h.Unlock()
		return
	}
	err := h.Release(context.Background(), "Unlock", h.Lease.Unlock)
	e.note("Unlock returns %v", err)
	e.subject.unlocked(h, err)
	if err != nil && e.isShortOutage() {
		e.broken("Unlock of %s did not ride out an outage of %v: %v", e.key, e.trouble.until-e.trouble.from, err)
	}
}

// expectFree checks that the release reaches every node that recovers, even if the caller did not
// wait for it.
func (e *episode) expectFree() {
	e.awaitCalm()
	for _, n := range e.working {
		if value, err := n.Get(e.key); err == nil {
			e.broken("%s is released, but %s still stores %q for %v", e.key, names([]*memory.Node{n}), value, n.TTL(e.key))
		}
	}
}

// runJob calls Once, and has the witness try the same job shortly before it is due again.
func (e *episode) runJob() {
	atLeast := time.Second + upTo(e.r, pick(e.r, e.maxTTL, 5*e.maxTTL))
	due := e.now() + atLeast
	e.note("the job %s is due again at %v", e.key, due)
	e.lock(workload.Call{Strategy: workload.Once(atLeast), Use: e.work, Panics: e.r.IntN(4) == 0})
	time.Sleep(due - e.now() - upTo(e.r, atLeast/10))
	_ = e.witness.locker.Once(context.Background(), e.key, 0, func(context.Context) error {
		if early := due - e.now(); early > 0 && !e.trouble.forgets {
			e.broken("the job %s ran again %v too early", e.key, early)
		}
		return nil
	})
}

// expire holds a lease with an expiry through the faults, and may move that expiry first. The lease never
// outlasts it. In Plain mode, the witness cannot get the key before it, even if the lease is lost.
func (e *episode) expire() {
	ctx := context.Background()
	e.subject.hasExpiries.Store(e.plain)
	draw := func() time.Duration { return e.maxTTL/2 + upTo(e.r, pick(e.r, e.maxTTL, 5*e.maxTTL)) }
	d, from := draw(), e.now()
	lease, err := e.subject.locker.WithExpiry(d).Lock(ctx, e.key)
	if err == nil && e.r.IntN(2) == 0 {
		d, from = draw(), e.now()
		err = lease.ExtendFor(ctx, d)
	}
	if err != nil {
		e.broken("a majority is healthy, but locking %s for %v failed: %v", e.key, d, err)
		return
	}
	latest := e.now() + d
	e.note("the lease on %s expires after %v", e.key, d)
	e.startTrouble(lease.Owner())
	<-lease.Done()
	if ended := e.now(); ended > latest || (ended < from+d && e.isShortOutage() && d >= redlock.DefaultTTL && lease.TTL() == e.maxTTL) {
		e.broken("the lease on %s ended after %v, but its expiry was %v", e.key, ended-from, d)
	}
	// A node whose clock runs fast lets the key expire early.
	if kept := from + timing.EarliestExpiry(d) - e.now(); e.plain && !e.trouble.forgets && kept > 0 {
		if rival, err := e.witness.locker.WithMaxWait(kept).Lock(ctx, e.key); err == nil {
			e.broken("the witness got %s after %v, but its expiry was %v", e.key, e.now()-from, d)
			_ = rival.Unlock(ctx)
		}
	}
	_ = lease.Unlock(ctx)
	e.expectFree()
}

// closeLocker calls Close while a lease is held, and replaces the subject.
func (e *episode) closeLocker() {
	e.lock(workload.Call{Strategy: workload.Lock, Use: func(h *workload.Holding) {
		e.work(h)
		h.Attempt.End(e.now(), h.Lease)
		e.closeAndExpectFree(h.Lease.Owner(), h.Attempt.Lost)
	}})
	e.subject = e.open(e.subject.id, e.subject.cfg, e.r)
}

// closeUnderFunction calls Close while a function is running that needs a moment to stop, and replaces the subject.
// The key stays locked until the function has returned.
func (e *episode) closeUnderFunction() {
	var closing sync.WaitGroup
	stopping := upTo(e.r, redlock.DefaultNodeTimeout)
	e.lock(workload.Call{Strategy: e.strategy(workload.Do, workload.Elect, workload.Lock.WithLeaseDo()), Use: func(h *workload.Holding) {
		e.work(h)
		h.Attempt.End(e.now(), h.Lease)
		owner, isLost, trusted := h.Lease.Owner(), h.Attempt.Lost, e.now()+h.Lease.Left()
		closing.Go(func() { e.closeAndExpectFree(owner, isLost) })
		<-h.Lease.Done()
		time.Sleep(stopping)
		if e.now() < trusted && !e.trouble.forgets && !isMajority(e.holders(owner), e.nodes) {
			e.broken("Close has freed %s under a function that took %v to stop", e.key, stopping)
		}
	}})
	closing.Wait()
	e.subject = e.open(e.subject.id, e.subject.cfg, e.r)
}

// closeAndExpectFree closes the subject's locker, and compares the result with what the nodes store for owner.
func (e *episode) closeAndExpectFree(owner string, isLost bool) {
	// Close waits for up to five seconds or one window, which must cover a reconnect and the release.
	outlasts := min(3*time.Second, e.maxTTL/2)
	began := e.now()
	err := e.subject.close()
	e.note("Close returns %v", err)
	took := e.now() - began
	e.trouble.running.Wait()
	time.Sleep(e.trouble.roundTrip + usualTrip) // Let in-flight requests arrive.
	free := except(e.working, e.holders(owner))
	switch {
	case err == nil && isMajority(e.holders(owner), e.nodes):
		e.broken("Close returned nil, but a majority still stores %s", e.key)
	case !isLost && !isMajority(free, e.nodes) && e.trouble.until < began+outlasts:
		e.broken("Close gave up after %v, although a majority was back after %v, so nobody can lock %s: %v", took, e.trouble.until-began, e.key, err)
	}
}

// holders returns the nodes that store the episode's key for owner.
func (e *episode) holders(owner string) (some []*memory.Node) {
	for _, n := range e.nodes {
		if holds(n, e.key, owner) {
			some = append(some, n)
		}
	}
	return some
}

// handOff has goroutines pass the key to each other as fast as they can. A grant reserves a block of
// fencing tokens, and a holder beyond that block could share its token with the next grant (R5).
func (e *episode) handOff() {
	var mu sync.Mutex
	holders := make(map[string]int) // by owner; guarded by mu
	call := workload.Call{Strategy: workload.Lock, Keys: []string{e.key}, Release: unlockAndWait}
	hold := 1 + upTo(e.r, time.Millisecond)
	call.Use = func(h *workload.Holding) {
		time.Sleep(hold)
		mu.Lock()
		defer mu.Unlock()
		if holders[h.Lease.Owner()]++; holders[h.Lease.Owner()] > protocol.MaxHolders {
			e.broken("a grant of %s had more holders than its %d fencing tokens", e.key, protocol.MaxHolders)
		}
	}
	var all sync.WaitGroup
	for range 3 + e.r.IntN(5) {
		c := e.subject.caller(1, nil)
		all.Go(func() {
			for range 60 {
				_ = c.Lock(context.Background(), call)
			}
		})
	}
	all.Wait()
}
