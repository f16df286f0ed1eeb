package redlock_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// A lease is not wanted because of a caller that waited for the lease before it, whichever of the
// messages of a far node is late.
func TestWantedIsForThisLease(t *testing.T) {
	for name, far := range map[string]int{"the notification": 0, "the grant": 1} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 3)
				a, fromA := nodes.process(t, redlock.Config{}, 100*time.Microsecond)
				b, fromB := nodes.process(t, redlock.Config{}, 100*time.Microsecond)
				if far == 0 {
					fromA[2].Slow(25*time.Millisecond, 0)
				} else {
					fromB[2].Slow(25*time.Millisecond, 0)
				}
				for range 3 { // the first turn opens the connections
					first := mustLock(t, a, "k")
					wanted := first.Wanted()
					time.Sleep(400 * time.Millisecond)
					go func() { <-wanted; mustUnlock(t, first) }()
					mustUnlock(t, mustLock(t, b, "k"))
					time.Sleep(time.Millisecond)
					second := mustLock(t, a, "k")
					if isWanted(second, 3*time.Second) {
						t.Error("a lease is wanted, and nobody waits")
					}
					mustUnlock(t, second)
				}
			})
		})
	}
}

// A notification counts if it names this lease's owner, or none, as those of older versions. It
// needs a majority of the nodes, or must come again.
func TestNotificationsOfWanted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		for _, c := range []struct {
			name  string
			nodes []int // that notify, a second apart
			owner func(*redlock.Lease) string
			want  bool
		}{
			{"a majority", []int{0, 1}, (*redlock.Lease).Owner, true},
			{"one node", []int{0}, (*redlock.Lease).Owner, false},
			{"one node again", []int{0, 0}, (*redlock.Lease).Owner, true},
			{"another owner", []int{0, 1, 2}, func(s *redlock.Lease) string { return s.Owner()[:35] + "x" }, false},
			{"an older version", []int{0, 1}, nil, true},
		} {
			lease := mustLock(t, l, "k")
			lease.Wanted()
			for _, i := range c.nodes {
				time.Sleep(time.Second)
				if process := lease.Owner()[:13]; c.owner == nil {
					nodes[i].Publish("quorumlock:wanted:"+process, "k")
				} else {
					nodes[i].Publish("quorumlock:wanted-of:"+process, c.owner(lease)+" k")
				}
			}
			if got := isWanted(lease, time.Second); got != c.want {
				t.Errorf("%s: got %v", c.name, got)
			}
			mustUnlock(t, lease)
		}
	})
}
