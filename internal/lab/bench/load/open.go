package load

import (
	"context"
	"sort"
	"time"
)

// This file implements the open loop, in which cycles start on a schedule, however long earlier ones take.

// Exhausted reports whether a cycle had to wait after the warm-up because all workers were busy.
func (g *Generator) Exhausted() bool { return g.exhausted.Load() }

// Backlog reports the cycles that are due but have not started. It passes them to add in groups of up to
// 0.5% of the backlog, with the time since the group's middle cycle was due. Without [Spec.Due] there is no
// backlog.
func (g *Generator) Backlog(add func(waited time.Duration, cycles int64)) {
	if g.spec.Due == nil {
		return
	}

	now := time.Since(g.begin)
	first := g.skipWarmup(int(g.started.Load()))
	count := g.firstDue(first, min(now+1, g.end.Sub(g.begin))) - first
	group := 1 + count/200
	for done := 0; done < count; done += group {
		size := min(group, count-done)
		add(now-g.spec.Due(first+done+size/2), int64(size))
	}
}

func (g *Generator) startOpenLoop(ctx context.Context) {
	for !g.spec.OnDemand && g.Workers() < g.spec.Workers {
		g.addWorker(ctx, time.Time{})
	}

	g.workers.Go(func() {
		defer close(g.due)
		<-g.scheduled

		warmup, cancel := context.WithDeadline(ctx, g.begin.Add(g.spec.Warmup))
		defer cancel()
		g.dispatch(ctx, warmup, 0)
		g.exhausted.Store(false)
		g.dispatch(ctx, ctx, g.skipWarmup(int(g.started.Load())))
	})
}

// dispatch hands each cycle to a worker when it is due, starting with first. It returns at the end of the
// load, or when phase is done. New workers use ctx.
func (g *Generator) dispatch(ctx, phase context.Context, first int) {
	for number := first; phase.Err() == nil; number++ {
		due := g.begin.Add(g.spec.Due(number))
		if time.Now().Before(due) {
			g.spec.SleepUntil(phase, due)
		}
		if phase.Err() != nil || !due.Before(g.end) || !g.assign(ctx, phase, due) {
			return
		}
		g.started.Store(int64(number) + 1)
	}
}

// assign gives a cycle to an idle or a new worker. At the limit, it waits for a worker, and returns false if
// phase is done first.
func (g *Generator) assign(ctx, phase context.Context, due time.Time) bool {
	select {
	case g.due <- due:
		return true
	default:
	}
	if g.Workers() < g.spec.Workers {
		g.addWorker(ctx, due)
		return true
	}

	g.exhausted.Store(true)
	select {
	case g.due <- due:
		return true
	case <-phase.Done():
		return false
	}
}

// addWorker starts a worker. Unless first is zero, it begins with a cycle that was due at that time.
func (g *Generator) addWorker(ctx context.Context, first time.Time) {
	worker := int(g.size.Add(1)) - 1
	lock := g.spec.NewLock(worker)
	g.workers.Go(func() {
		if !first.IsZero() {
			g.finish(ctx, g.cycle(ctx, worker, lock, first))
		}
		for due := range g.due {
			g.finish(ctx, g.cycle(ctx, worker, lock, due))
		}
	})
}

// skipWarmup returns the cycle that should run instead of next; see [Spec.Warmup].
func (g *Generator) skipWarmup(next int) int {
	if time.Since(g.begin) < g.spec.Warmup {
		return next
	}
	return g.firstDue(next, g.spec.Warmup)
}

// firstDue returns the first cycle, starting with from, that is not due before at.
func (g *Generator) firstDue(from int, at time.Duration) int {
	reached := func(n int) bool { return g.spec.Due(from+n) >= at }
	limit := 1
	for !reached(limit) {
		limit *= 2
	}
	return from + sort.Search(limit, reached)
}
