package chaos

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file detects and describes the periods in which a process did not run.

const (
	beatInterval = 50 * time.Millisecond
	// longestBeat is the longest time between two beats that is not a stall.
	longestBeat = 200 * time.Millisecond
)

// WatchStalls records the stalls of this process until stop is called. They affect all clients, because it runs
// the proxies and any in-memory nodes.
func (r *Run) WatchStalls() (stop func()) {
	return Beat(r.Now, 0, func(_ time.Duration, stall *history.Stall) {
		if stall != nil {
			r.History.AddStall(*stall)
		}
	})
}

// Beat calls beat regularly until stop is called, with the time and any stall since the previous call. The time
// for which beat blocks counts toward a stall. A client treats a node whose replies it read too late as down for
// a while, so each stall is extended by Grace.
func Beat(now func() time.Duration, process int, beat func(at time.Duration, stall *history.Stall)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	last := now()
	lastInstant := clock.Now()

	var beats sync.WaitGroup
	beats.Go(func() {
		for running := true; running; {
			running = timing.Sleep(ctx, beatInterval)
			at := now()
			instant := clock.Now()
			stall := &history.Stall{Process: process, Span: history.Span{From: last, Until: at + Grace}}

			// On Linux, only the wall clock shows a sleep. now is read again, so that a pause cannot pass for one.
			if slept := instant.Sub(lastInstant) - (now() - last); slept > longestBeat {
				stall.Slept = slept
			} else if at-last <= longestBeat {
				stall = nil
			}
			beat(at, stall)
			last = at
			lastInstant = instant
		}
	})
	return func() {
		cancel()
		beats.Wait()
	}
}

// stallText describes the stalls that no fault explains, or returns "" if there were none.
func (r *Report) stallText() string {
	stalls := r.unplannedStalls()
	if len(stalls) == 0 {
		return ""
	}

	longest := slices.MaxFunc(stalls, func(a, b history.Stall) int { return cmp.Compare(lengthOf(a), lengthOf(b)) })
	length := report.Short(lengthOf(longest))
	at := fmt.Sprintf("%.1fs", longest.From.Seconds())
	if r.IsLong() {
		at = report.Elapsed(longest.From.Truncate(time.Second))
	}
	if len(stalls) == 1 {
		return fmt.Sprintf(" The machine stalled for %s at %s.", length, at)
	}
	return fmt.Sprintf(" The machine stalled%s, the longest for %s at %s.", howOften(len(stalls)), length, at)
}

// unplannedStalls returns the stalls that no fault explains, without Grace. It merges those that overlap.
func (r *Report) unplannedStalls() (merged []history.Stall) {
	if r.History == nil {
		return nil
	}

	faults := history.NewIndex(r.History.Faults, history.Fault.Extent)
	byStart := func(a, b history.Stall) int { return cmp.Compare(a.From, b.From) }
	for _, s := range slices.SortedFunc(slices.Values(r.History.Stalls), byStart) {
		s.Until -= Grace
		explains := func(f history.Fault) bool { return s.Process != 0 && f.Process == s.Process }
		if lengthOf(s) <= longestBeat || slices.ContainsFunc(faults.Touching(s.Span), explains) {
			continue
		}

		if last := len(merged) - 1; last >= 0 && s.From <= merged[last].Until {
			merged[last].Until = max(merged[last].Until, s.Until)
			merged[last].Slept = max(merged[last].Slept, s.Slept)
		} else {
			merged = append(merged, s)
		}
	}
	return merged
}

func lengthOf(s history.Stall) time.Duration { return s.Until - s.From + s.Slept }
