// Package load generates load with workers that lock and unlock in a loop. Callers supply the
// locking function and compute statistics from the cycles.
//
// It imports only the standard library, so it can drive any lock implementation, and
// integration/peers can compile it against an earlier revision of this project.
package load

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// Lease is a lock that is held.
type Lease interface {
	Unlock(context.Context) error
}

// Lock takes the next lock of one worker.
type Lock func(context.Context) (Lease, error)

// Spec is what the workers do.
type Spec struct {
	Workers int
	// NewLock returns how a worker locks. Workers are counted from 0.
	NewLock func(worker int) Lock
	// Hold is how long each lock is held.
	Hold time.Duration
	// HoldUntil, if it is not nil, waits for the end of each hold instead of a timer.
	HoldUntil func(time.Time)
	// ThinkTime is how long a worker waits after each cycle.
	ThinkTime time.Duration
	// Due returns when a cycle of a worker has to begin, as the time since the beginning of the load.
	// If it is nil, a cycle is due when the one before has ended.
	Due func(worker, cycle int) time.Duration
	// Record gets each cycle when it has ended. Workers call it at the same time.
	Record func(Cycle)
}

// Cycle is one call that locks and, if it succeeds, one that unlocks.
type Cycle struct {
	Worker int
	Due    time.Time
	Ended  time.Time
	// Lock counts from Due, also if the worker was late. So a stall shows in every lock that it has
	// delayed.
	Lock   time.Duration
	Unlock time.Duration
	Locked bool
	// Err is the error of the call that unlocks if Locked, and otherwise of the one that locks.
	Err error
	// Abandoned says that the load was stopped while the worker waited for its lock.
	Abandoned bool
}

// errorPause is how long a worker waits after it got no lock. Errors that come at once are not the
// load.
const errorPause = 10 * time.Millisecond

// Generator is a set of workers.
type Generator struct {
	spec    Spec
	workers sync.WaitGroup
	cancel  context.CancelFunc

	// waiting says when the call of each worker was due, in Unix nanoseconds; 0: it does not wait.
	waiting []atomic.Int64

	scheduled  chan struct{} // closed when begin and end are set
	begin, end time.Time
}

// New starts workers that wait for [Generator.Schedule]. If each began at once, the first thousands
// would leave no processor time to start the others. They end with ctx, or by [Generator.Stop].
func New(ctx context.Context, spec Spec) *Generator {
	g := &Generator{
		spec:      spec,
		waiting:   make([]atomic.Int64, spec.Workers),
		scheduled: make(chan struct{}),
	}
	// Not a deadline: clients look at deadlines, and lock for a shorter time.
	ctx, g.cancel = context.WithCancel(ctx)
	for worker := range spec.Workers {
		lock := spec.NewLock(worker)
		g.workers.Go(func() { g.work(ctx, worker, lock) })
	}
	return g
}

// Schedule lets the workers do the cycles that are due from begin on and before end. It returns at
// once. Call it exactly once, before Stop.
func (g *Generator) Schedule(begin, end time.Time) {
	g.begin, g.end = begin, end
	close(g.scheduled)
}

// Waiting returns for how long each worker that waits for a lock has been waiting.
func (g *Generator) Waiting() []time.Duration {
	var all []time.Duration
	for worker := range g.waiting {
		if due := g.waiting[worker].Load(); due != 0 {
			all = append(all, time.Since(time.Unix(0, due)))
		}
	}
	return all
}

// Stop cancels the calls that are under way, and returns when all cycles are recorded.
func (g *Generator) Stop() {
	g.cancel()
	g.workers.Wait()
}

// work is the loop of one worker.
func (g *Generator) work(ctx context.Context, worker int, lock Lock) {
	<-g.scheduled
	due := g.begin
	sleep(ctx, time.Until(due))
	for number := 0; ; number++ {
		if g.spec.Due != nil {
			due = g.begin.Add(g.spec.Due(worker, number))
			sleep(ctx, time.Until(due))
		}
		if ctx.Err() != nil || !due.Before(g.end) {
			return
		}
		cycle := g.cycle(ctx, worker, lock, due)
		g.spec.Record(cycle)
		if !cycle.Locked {
			sleep(ctx, errorPause)
		}
		sleep(ctx, g.spec.ThinkTime)
		due = time.Now()
	}
}

func (g *Generator) cycle(ctx context.Context, worker int, lock Lock, due time.Time) Cycle {
	g.waiting[worker].Store(due.UnixNano())
	lease, err := lock(ctx)
	now := time.Now()
	c := Cycle{Worker: worker, Due: due, Ended: now, Lock: now.Sub(due), Err: err}
	c.Abandoned = err != nil && ctx.Err() != nil
	if !c.Abandoned { // otherwise Waiting goes on counting the call
		g.waiting[worker].Store(0)
	}
	if err != nil {
		return c
	}
	c.Locked = true
	if g.spec.HoldUntil != nil {
		g.spec.HoldUntil(now.Add(g.spec.Hold))
	} else {
		sleep(ctx, g.spec.Hold)
	}
	unlocking := time.Now()
	c.Err = lease.Unlock(ctx)
	c.Ended = time.Now()
	c.Unlock = c.Ended.Sub(unlocking)
	return c
}

// sleep waits for d, or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

// LockMany takes count locks at the same time. They are for holding beside the load, to see whether
// it makes them get lost.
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
