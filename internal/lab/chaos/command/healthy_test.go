package command

import (
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
)

// A command is not judged by a run that left it no time to lock, unless it shows a bug all the same.
func TestHealthyTime(t *testing.T) {
	const (
		s        = time.Second
		never    = chaos.Forever
		noQuorum = `redlock: lock "k": no quorum (need 2 of 3)`
		unlocked = `redlock: check held "k": the context has no lease`
	)
	// An outage begins at from, its nodes are told to start at ending, and locking resumes at until.
	type outage struct{ from, ending, until time.Duration }
	for name, c := range map[string]struct {
		outages   []outage
		openEnded bool
		exited    time.Duration
		failure   string
		want      history.Outcome
		says      string
	}{
		"gives up during the outage":    {[]outage{{s, 23 * s, never}}, false, 6 * s, noQuorum, history.Fail, "tolerate"},
		"succeeds during the outage":    {[]outage{{s, 23 * s, never}}, false, 25 * s, "", history.Pass, ""},
		"gives up on slow nodes":        {[]outage{{s, 23 * s, never}}, false, 30 * s, noQuorum, history.Unknown, "5s late"},
		"times out on slow nodes":       {[]outage{{s, 23 * s, never}}, false, 30 * s, "3 of 9 jobs ran", history.Unknown, "5s late"},
		"never sees slow nodes again":   {[]outage{{s, 23 * s, never}}, false, 30 * s, "", history.Unknown, "5s late"},
		"has a bug on slow nodes":       {[]outage{{s, 23 * s, never}}, false, 30 * s, unlocked, history.Fail, UnlockedAccess},
		"gives up soon after them":      {[]outage{{s, 23 * s, 33 * s}}, false, 36 * s, noQuorum, history.Unknown, "8s late"},
		"gives up long after them":      {[]outage{{s, 23 * s, 33 * s}}, false, 43 * s, noQuorum, history.Fail, "tolerate"},
		"succeeds right after them":     {[]outage{{s, 23 * s, 33 * s}}, false, 33*s + ms, "", history.Pass, ""},
		"finds wrong data after them":   {[]outage{{s, 23 * s, 33 * s}}, false, 33*s + ms, "sold twice", history.Fail, ""},
		"gives up between dense faults": {[]outage{{s, 6 * s, 8 * s}, {8*s + ms, 13 * s, never}}, false, 12 * s, noQuorum, history.Unknown, "--fault"},
		"gives up in an endless outage": {[]outage{{s, never, never}}, true, 12 * s, noQuorum, history.Unknown, "--fault"},
	} {
		line := timeline{exited: c.exited}
		for _, o := range c.outages {
			line.faults = append(line.faults, history.Fault{Nodes: []int{1, 2}, Begin: o.from, Ending: o.ending})
			line.outages = append(line.outages, history.Span{From: o.from, Until: o.until})
			if o.until != never {
				line.holding = append(line.holding, history.Span{From: o.until, Until: o.until + ms})
			}
		}

		result := Tested{FirstLock: 1, Faults: 1, digest: digestOf(c.failure)}
		if c.failure != "" {
			result.ExitCode = 1
		}
		e := evidence{Tested: &result, injected: 1, outage: s, openEnded: c.openEnded, healthy: line.healthyTime(2 * s)}
		if got := e.decide(); got != c.want || !strings.Contains(e.Conclusion, c.says) || e.Succeeded != (got == history.Pass) {
			t.Errorf("%s: got %s, want %s and %q: %s", name, got, c.want, c.says, e.Conclusion)
		}
	}
}

// BenchmarkHealthyTime measures a day with an outage every 5 s.
func BenchmarkHealthyTime(b *testing.B) {
	line := timeline{exited: 24 * time.Hour}
	for at := time.Second; at < line.exited; at += 5 * time.Second {
		line.faults = append(line.faults, history.Fault{Nodes: []int{1, 2}, Begin: at, Ending: at + time.Second})
		line.outages = append(line.outages, history.Span{From: at, Until: at + 3*time.Second})
	}
	for b.Loop() {
		line.healthyTime(2 * time.Second)
	}
}
