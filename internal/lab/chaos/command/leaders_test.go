package command

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// The run has an outage from 10 s to 20 s, and the command exits at 30 s.
func TestLeaders(t *testing.T) {
	const s = time.Second
	line := timeline{outages: []history.Span{{From: 10 * s, Until: 20 * s}}, exited: 30 * s}
	clients := make([]tap.Client, 4)
	released := func(client int, at time.Duration) tap.Hold {
		return tap.Hold{Kind: "k", Client: &clients[client], Until: moment(at), Released: moment(at)}
	}
	expired := released(0, 25*s)
	expired.Until = moment(12 * s)

	for name, c := range map[string]struct {
		holds               []tap.Hold
		worksInBaseline, is bool
	}{
		"elected again after the outage": {holds: []tap.Hold{released(0, 11*s), released(0, 30*s)}, is: true},
		"its release was late":           {holds: []tap.Hold{expired, released(0, 30*s)}, is: true},
		"instances exit early":           {holds: []tap.Hold{released(0, 22*s), released(1, 24*s), released(2, 30*s)}, is: true},
		"handoffs during the shutdown":   {holds: []tap.Hold{released(0, 30*s), released(1, 30*s), released(2, 30*s), released(3, 30*s)}, is: true},
		"a worker locks again":           {holds: []tap.Hold{released(0, 25*s), released(0, 30*s)}},
		"a process for each task":        {holds: []tap.Hold{released(0, 3*s), released(1, 6*s), released(2, 9*s), released(3, 30*s)}},
		"a worker that the outage hides": {holds: []tap.Hold{released(0, 11*s)}, worksInBaseline: true},
	} {
		k := worker("k", 0)
		k.Longest = 3 * s
		k.isWork = line.workKinds(c.holds, moment(0))["k"]
		result := Tested{Keys: []KeyKind{k}, baseline: &Tested{Keys: []KeyKind{{Pattern: "k", isWork: c.worksInBaseline}}}}
		blamed := result.withoutLeaders([]Forgotten{{Kind: "k", Usual: ms}})
		if got := result.isLeader(k); got != c.is || (len(blamed) == 0) != c.is {
			t.Errorf("%s: got %v, and the forgotten holds %v", name, got, blamed)
		}
	}
}
