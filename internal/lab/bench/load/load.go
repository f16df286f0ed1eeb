// Package load generates load with workers that lock and unlock in a loop. Callers supply the
// locking function and compute statistics from the cycles.
//
// It imports only the standard library and package timing, so it can drive any lock implementation, and
// integration/peers can compile it against another revision of this project.
package load

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// Lease is a lock that is held.
type Lease interface {
	Unlock(context.Context) error
}

// Lock acquires a worker's next lock.
type Lock func(context.Context) (Lease, error)

// Spec describes what the workers do.
type Spec struct {
	Workers int
	// NewLock returns a worker's lock function. Workers are numbered from 0.
	NewLock func(worker int) Lock
	// Hold is how long each lock is held.
	Hold time.Duration
	// SleepUntil, if not nil, replaces Go's timers for holds and due times. Those fire up to 1 ms late,
	// which would count as lock latency. It must return soon after its context is canceled.
	SleepUntil func(context.Context, time.Time)
	// HoldUntil, if not nil, takes precedence over SleepUntil for holds.
	HoldUntil func(time.Time)
	// ThinkTime is how long a worker waits after each cycle.
	ThinkTime time.Duration
	// Due makes the load an open loop, in which each cycle goes to any idle worker. It returns when a cycle
	// should start, relative to the start of the load, and must not decrease from one cycle to the next. If
	// Due is nil, each worker starts a cycle when its previous one ends.
	Due func(cycle int) time.Duration
	// OnDemand starts a worker only when a cycle is due and none is idle, so that Workers is a limit. It
	// requires Due.
	OnDemand bool
	// Warmup is the first part of the load. Cycles that are due during it are skipped if they have not
	// started by its end, so that its backlog does not delay later ones.
	Warmup time.Duration
	// Record is called at the end of each cycle. Workers call it concurrently.
	Record func(Cycle)
}

// Cycle is one attempt to lock, followed by an unlock if it succeeded.
type Cycle struct {
	Worker int
	Due    time.Time
	Ended  time.Time
	// Lock is measured from Due, even if the worker was late. A stall therefore shows in every lock that
	// it delayed.
	Lock   time.Duration
	Late   time.Duration // the part of Lock that passed before the call
	Unlock time.Duration
	Locked bool
	// Err is the error from unlocking if Locked is true, and from locking otherwise.
	Err error
	// Abandoned reports that the load was stopped while the worker was waiting for its lock.
	Abandoned bool
}

// errorPause is how long a worker waits after a failed attempt, so that immediate errors do not
// turn it into a busy loop.
const errorPause = 10 * time.Millisecond

// Generator is a set of workers.
type Generator struct {
	spec    Spec
	workers sync.WaitGroup
	cancel  context.CancelFunc

	waiting []atomic.Int64 // when each worker's pending call was due, in Unix nanoseconds, or 0
	size    atomic.Int64   // how many workers have been started

	// These fields are used only in an open loop.
	due       chan time.Time // passes a cycle to an idle worker
	started   atomic.Int64   // how many cycles have been started or skipped
	exhausted atomic.Bool

	scheduled  chan struct{} // closed when begin and end are set
	begin, end time.Time
}

// New starts workers that wait for [Generator.Schedule]. If they started locking immediately, the first
// few thousand would leave no CPU time to start the rest. They run until ctx is canceled or
// [Generator.Stop] is called.
func New(ctx context.Context, spec Spec) *Generator {
	if spec.SleepUntil == nil {
		spec.SleepUntil = func(ctx context.Context, t time.Time) { timing.Sleep(ctx, time.Until(t)) }
	}
	g := &Generator{
		due:       make(chan time.Time),
		spec:      spec,
		waiting:   make([]atomic.Int64, spec.Workers),
		scheduled: make(chan struct{}),
	}

	// Don't use a deadline, because some clients would shorten their TTL to fit it.
	ctx, g.cancel = context.WithCancel(ctx)
	if spec.Due != nil {
		g.startOpenLoop(ctx)
		return g
	}

	g.size.Store(int64(spec.Workers))
	for worker := range spec.Workers {
		lock := spec.NewLock(worker)
		g.workers.Go(func() { g.work(ctx, worker, lock) })
	}
	return g
}

// Schedule lets the workers run the cycles that are due between begin and end. It does not
// block. Call it exactly once, before Stop.
func (g *Generator) Schedule(begin, end time.Time) {
	g.begin, g.end = begin, end
	close(g.scheduled)
}

// Waiting returns how long each pending lock call has been due.
func (g *Generator) Waiting() []time.Duration {
	var all []time.Duration
	for worker := range g.waiting {
		if due := g.waiting[worker].Load(); due != 0 {
			all = append(all, time.Since(time.Unix(0, due)))
		}
	}
	return all
}

// Workers returns how many workers have been started.
func (g *Generator) Workers() int { return int(g.size.Load()) }

// Stop cancels the pending calls, and returns when all cycles have been recorded.
func (g *Generator) Stop() {
	g.cancel()
	g.workers.Wait()
}

// work runs one worker of a closed loop.
func (g *Generator) work(ctx context.Context, worker int, lock Lock) {
	<-g.scheduled
	timing.Sleep(ctx, time.Until(g.begin))
	for due := g.begin; ctx.Err() == nil && due.Before(g.end); due = time.Now() {
		g.finish(ctx, g.cycle(ctx, worker, lock, due))
	}
}

// finish records a cycle, and waits until its worker may start another.
func (g *Generator) finish(ctx context.Context, c Cycle) {
	g.spec.Record(c)
	if !c.Locked {
		timing.Sleep(ctx, errorPause)
	}
	if g.spec.ThinkTime > 0 { // A timer for every cycle would count toward the CPU time of a lock.
		timing.Sleep(ctx, g.spec.ThinkTime)
	}
}

func (g *Generator) cycle(ctx context.Context, worker int, lock Lock, due time.Time) Cycle {
	g.waiting[worker].Store(due.UnixNano())
	late := time.Since(due)
	lease, err := lock(ctx)
	now := time.Now()

	c := Cycle{Worker: worker, Due: due, Ended: now, Lock: now.Sub(due), Late: late, Err: err}
	c.Abandoned = err != nil && ctx.Err() != nil
	if !c.Abandoned { // otherwise Waiting keeps counting the call
		g.waiting[worker].Store(0)
	}
	if err != nil {
		return c
	}

	c.Locked = true
	if g.spec.HoldUntil != nil {
		g.spec.HoldUntil(now.Add(g.spec.Hold))
	} else if g.spec.Hold > 0 {
		g.spec.SleepUntil(ctx, now.Add(g.spec.Hold))
	}

	unlocking := time.Now()
	c.Err = lease.Unlock(ctx)
	c.Ended = time.Now()
	c.Unlock = c.Ended.Sub(unlocking)
	return c
}

// LockMany acquires count locks concurrently. Callers hold them during the load, to see whether it
// causes any to be lost.
func LockMany[L any](count int, lock func(number int) (L, error)) ([]L, error) {
	leases := make([]L, count)
	errs := make([]error, count)
	var all sync.WaitGroup
	for i := range count {
		all.Go(func() { leases[i], errs[i] = lock(i) })
	}
	all.Wait()
	return leases, errors.Join(errs...)
}
