package redlock_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// No step of a rolling deploy leaves a key without an owner, although the processes have no room to
// spare, and each old one leaves while its successor warms up. After the first step, full processes
// hold keys other than those assigned to them.
func TestSpreaderRollingDeployAtLimit(t *testing.T) {
	for _, pace := range []struct{ overlap, pause time.Duration }{
		{3 * time.Second, time.Second}, {3 * time.Second, warmUp}, {200 * time.Millisecond, warmUp},
	} {
		inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
			m := newTeam(t, nodes, 24)
			cfg := redlock.SpreadConfig{MaxKeys: 8}
			old := []*replica{m.start("a", cfg), m.start("b", cfg), m.start("c", cfg)}
			time.Sleep(warmUp + settling)
			for step, r := range old {
				m.start(fmt.Sprint("new", step), cfg)
				time.Sleep(pace.overlap)
				r.leave()
				time.Sleep(pace.pause)
				if _, gap := m.settled(3); gap > 0 {
					t.Errorf("step %d of %+v: keys had no owner for %v", step, pace, gap)
				}
			}
		})
	}
}
