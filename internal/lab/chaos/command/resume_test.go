package command

import (
	"cmp"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// A command that stays up must lock again, unless its work has finished. The outage lasts from 1 s to 25 s.
func TestResuming(t *testing.T) {
	const s = time.Second

	// lockedUntil returns a baseline in which the command locked until last, and exited at exited.
	lockedUntil := func(last, exited time.Duration) *Tested {
		k := worker("k", 0)
		k.Locks, k.last, k.idle = 100, last, exited-last
		return &Tested{Keys: []KeyKind{k}}
	}
	job := func(e *evidence) { e.Keys[0].isWork = false }
	beside := func(other KeyKind) func(*evidence) {
		return func(e *evidence) {
			e.Keys = append(e.Keys, other)
			e.asked[other.Pattern] = e.exited
			if other.isWork {
				e.digest.signs.addNoQuorum(other.Pattern, min(e.exited, 25*s))
			}
		}
	}
	leader := KeyKind{Pattern: "leader", Locks: 1, Longest: time.Minute, uses: tap.Writer | tap.Outermost}

	for name, c := range map[string]struct {
		gaveUp        time.Duration // From 3 s until then, a call gave up every 2 s.
		asked, exited time.Duration // By default, the command exits at 35 s.
		output        string
		baseline      *Tested
		change        func(*evidence)
		stopped       bool
	}{
		"resumes":                   {gaveUp: 3 * s, asked: 28 * s},
		"exits":                     {gaveUp: 3 * s, exited: 4 * s},
		"exits after the outage":    {gaveUp: 23 * s, exited: 26 * s},
		"has finished its job":      {change: job},
		"stops looping":             {stopped: true},
		"gives up and stops":        {gaveUp: 3 * s, change: job, stopped: true},
		"loses its lease and stops": {output: "WARN redlock: lease lost key=k detects_overrun=true", change: job, stopped: true},
		"is not due again yet":      {gaveUp: 3 * s, change: func(e *evidence) { e.Keys[0].pause = 20 * s }},

		"stops silently":              {baseline: lockedUntil(35*s, 35*s), stopped: true},
		"stops beside a leader":       {gaveUp: 3 * s, baseline: lockedUntil(35*s, 35*s), change: beside(leader), stopped: true},
		"stops beside another worker": {gaveUp: 3 * s, baseline: lockedUntil(35*s, 35*s), change: beside(worker("other", 0)), stopped: true},
		"stops before its first lock": {baseline: lockedUntil(35*s, 35*s), stopped: true,
			change: func(e *evidence) {
				e.Keys = nil
				e.baseline.Keys = append(e.baseline.Keys, leader)
				beside(leader)(e)
			}},
		"locks other names in each run": {baseline: lockedUntil(35*s, 35*s),
			change: func(e *evidence) { e.Keys = nil; beside(worker("other", 0))(e) }},

		"locks only at startup":       {baseline: lockedUntil(s/2, 4*s)},
		"works for 10 s, and lingers": {gaveUp: 9 * s, baseline: lockedUntil(10*s, 35*s)},
		"the same, silently":          {baseline: lockedUntil(10*s, 35*s)},
		"abandons 10 s of work":       {gaveUp: 3 * s, baseline: lockedUntil(10*s, 35*s), stopped: true},
		"hangs instead of exiting":    {gaveUp: 3 * s, baseline: lockedUntil(3*s, 3*s), stopped: true},
		"tries until its time is up":  {gaveUp: 19 * s, exited: 20 * s, baseline: lockedUntil(20*s, 20*s)},
		"waits until its time is up":  {exited: 20 * s, baseline: lockedUntil(20*s, 20*s)},
		"stops, and then time is up":  {gaveUp: 3 * s, exited: 11 * s, baseline: lockedUntil(11*s, 11*s), change: beside(leader), stopped: true},
		"is stuck at another kind":    {gaveUp: 3 * s, exited: 20 * s, baseline: lockedUntil(20*s, 20*s), change: beside(worker("other", 0))},
	} {
		line := timeline{exited: cmp.Or(c.exited, 35*s),
			faults: []history.Fault{{Nodes: []int{1, 2}, Begin: s, Ending: 23 * s}}, outages: []history.Span{{From: s, Until: 25 * s}}}
		k := worker("k", 0)
		k.last = s
		e := evidence{
			Tested:     &Tested{Mode: Fenced, FirstLock: 1, Faults: 1, Keys: []KeyKind{k}, digest: digestOf(c.output), baseline: c.baseline},
			testsWaits: true, asked: map[string]time.Duration{"k": c.asked},
			exited: line.exited, outage: min(line.exited, 25*s) - s, healthy: line.healthyTime(2 * s),
		}
		for at := 3 * s; at <= c.gaveUp; at += 2 * s {
			e.digest.add(chaos.Line{At: at, Text: `redlock: lock "k": gave up after 2s (MaxWait), no quorum (need 2 of 3)`})
		}
		if c.change != nil {
			c.change(&e)
		}

		outcome := e.decide()
		stopped := strings.Contains(e.Conclusion, `stopped asking for "k" during`)
		if isAccepted := outcome == history.Pass || e.Inapplicable; stopped != c.stopped || isAccepted == c.stopped {
			t.Errorf("%s: got %s, want a stopped worker: %t: %s", name, outcome, c.stopped, e.Conclusion)
		}
		if outcome == history.Pass && (e.Omitted == "") != (e.asked["k"] > 25*s || e.asked["other"] > 25*s) {
			t.Errorf("%s: got the limits %q, want some unless the command locked after the outage", name, e.Omitted)
		}
	}
}
