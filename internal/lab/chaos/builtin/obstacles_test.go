package builtin

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// A killed or flushed node loses no key that it grants later, but a master that is being replaced may.
func TestLastGrantOfAForgetfulNode(t *testing.T) {
	f := history.Fault{Nodes: []int{1}, Begin: time.Second, Active: 2 * time.Second, Recovered: 9 * time.Second}
	for kind, want := range map[testbed.FaultKind]time.Duration{
		testbed.Kill:            f.Active,
		testbed.Flush:           f.Active,
		testbed.PlannedFailover: f.Recovered,
		testbed.Nodes:           f.Recovered,
	} {
		got := obstaclesOf(testbed.Injection{Fault: testbed.Fault{Kind: kind}}, f, true)
		if len(got) != 1 || got[0].Kind != history.Forgetful || got[0].LastGrant != want {
			t.Errorf("%s: got %+v, want the last grant at %v", kind, got, want)
		}
	}
}
