package builtin

import (
	"maps"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file summarizes the clients' attempts.

// firstLock returns when the call that acquired the first lease began, or 0 if there was none.
func firstLock(h *history.History) time.Duration {
	for a := range h.All() {
		if a.Error == "" {
			return a.Called
		}
	}
	return 0
}

// A tally computes the statistics of some attempts. Free keys are those that only one client locks, with
// TryLock.
type tally struct {
	chaos.Point
	took    map[time.Duration]int // how often locking a free key took that long
	rounded bool                  // latencies are rounded for display, which bounds their number
}

func (t *tally) add(a history.Attempt) {
	free := a.Own && !a.Wait
	if a.Error != "" {
		if free {
			t.Failed++
		}
		return
	}
	t.Leases++
	if !free {
		return
	}

	took := a.Returned - a.Called
	if t.rounded {
		took = report.Round(took)
	}
	if t.took == nil {
		t.took = map[time.Duration]int{}
	}
	t.took[took]++
}

func (t *tally) point() chaos.Point {
	all, faster := 0, 0
	for _, n := range t.took {
		all += n
	}
	for _, took := range slices.Sorted(maps.Keys(t.took)) {
		if faster <= all/2 {
			t.P50 = took
		}
		if faster <= all*99/100 {
			t.P99 = took
		}
		faster += t.took[took]
	}
	return t.Point
}

func summary(attempts []history.Attempt) chaos.Point {
	var t tally
	for _, a := range attempts {
		t.add(a)
	}
	return t.point()
}

// series divides the run into at most 240 intervals.
func series(h *history.History, length time.Duration) (time.Duration, []chaos.Point) {
	interval := max(250*time.Millisecond, length/240)
	points := make([]chaos.Point, 0, length/interval)
	var t tally
	finishUntil := func(now time.Duration) {
		for t.At+interval <= min(now, length) {
			points = append(points, t.point())
			t = tally{Point: chaos.Point{At: t.At + interval}}
		}
	}

	for a := range h.All() {
		finishUntil(a.Returned)
		t.add(a)
	}
	finishUntil(length)
	return interval, points
}
