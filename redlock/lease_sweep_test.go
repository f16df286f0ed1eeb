package redlock_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// lockAll returns count leases, whose keys begin with prefix.
func (s longScene) lockAll(prefix string, count int) (leases []*redlock.Lease) {
	for i := range count {
		leases = append(leases, testutil.Lock(s, s.locker, fmt.Sprint(prefix, i)))
	}
	return leases
}

// wantOnAllNodes checks that every node keeps the leases' keys for longer than a TTL.
func (s longScene) wantOnAllNodes(leases []*redlock.Lease) {
	s.Helper()
	for _, n := range s.nodes {
		missing := 0
		for _, lease := range leases {
			if owner, _ := n.Get(lease.Key()); owner != lease.Owner() || n.TTL(lease.Key()) <= lease.TTL() {
				missing++
			}
		}
		if missing > 0 {
			s.Errorf("%s lacks %d of %d keys", n.Name, missing, len(leases))
		}
	}
}

// wantWithinBudget checks that the process sends the first node only the renewals that the budget allows.
func (s longScene) wantWithinBudget() {
	s.Helper()
	if sent := s.paths[0].commandsDuring(func() { time.Sleep(10 * time.Second) }); sent > 110 {
		s.Errorf("got %d commands in 10 s", sent)
	}
}

// However many leases are waiting for the budget, one renewal of each restores a restarted node.
func TestManyUnwatchedLeasesSurviveARollingRestart(t *testing.T) {
	for _, c := range []struct{ age, downtime time.Duration }{
		{0, 0}, // The newest leases are not waiting yet.
		{5 * time.Second, 0},
		{5 * time.Second, 2 * time.Second},
	} {
		withLongExpiryOn(t, 3, func(s longScene) {
			leases := s.lockAll("k", 300)
			time.Sleep(c.age)

			for i, n := range s.nodes {
				sent := s.paths[(i+1)%3].commandsDuring(func() {
					n.SetFault(memory.Cut)
					time.Sleep(c.downtime)
					n.Restart(true)
					n.SetFault(memory.Healthy)
					time.Sleep(3 * time.Second)
				})
				s.wantOnAllNodes(leases)
				if sent > len(leases)+80 {
					s.Errorf("%+v: another node got %d commands", c, sent)
				}
			}
			if lost := countLost(leases); lost > 0 {
				s.Errorf("%+v: %d leases are lost", c, lost)
			}
			s.wantWithinBudget()
		})
	}
}

// A lease within its allowance for drift may not regrant its key until a majority has renewed it.
func TestUnrenewedLeasesAreRestored(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		s.locker = s.locker.WithTTL(time.Second).WithExpiry(30 * time.Second)
		leases := s.lockAll("k", 400)
		time.Sleep(24 * time.Second)

		s.paths[1].Slow(5*time.Millisecond, 0) // The refusal arrives before the majority.
		s.nodes[0].Restart(true)
		time.Sleep(2 * time.Second)
		s.wantOnAllNodes(leases)
	})
}

// A lease does not stay on a bare majority, where one restart would free its key.
func TestUnwatchedLeaseGainsTheNodeThatItMissed(t *testing.T) {
	rivalFor := func(d time.Duration) func(longScene) func() {
		return func(s longScene) (end func()) {
			testutil.Must(s, s.nodes[2].Set("k0", "a rival's grant"))
			time.AfterFunc(d, func() { s.nodes[2].Del("k0") })
			return func() { time.Sleep(d) }
		}
	}
	for name, c := range map[string]struct {
		begin  func(longScene) (end func())
		sweeps bool
	}{
		"split vote":        {begin: rivalFor(10 * time.Millisecond)},
		"rival that exited": {begin: rivalFor(redlock.DefaultTTL)},
		"outage": {sweeps: true, begin: func(s longScene) func() {
			s.nodes[2].SetFault(memory.Cut)
			return func() { time.Sleep(5 * time.Second); s.nodes[2].SetFault(memory.Healthy) }
		}},
		"full memory": {sweeps: true, begin: func(s longScene) func() {
			s.nodes[2].SetFull(true)
			return func() { time.Sleep(10 * time.Millisecond); s.nodes[2].SetFull(false) }
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withLongExpiryOn(t, 3, func(s longScene) {
				others := s.lockAll("other", 400)
				time.Sleep(2 * time.Second)

				end := c.begin(s)
				leases := s.lockAll("k", 1)
				sent := s.paths[0].commandsDuring(func() {
					end()
					time.Sleep(2 * time.Second)
				})
				s.wantOnAllNodes(leases)
				if sent > len(others) && !c.sweeps {
					s.Errorf("got %d commands, although no other lease lacked a node", sent)
				}
			})
		})
	}
}

// A node that cannot take the keys back does not keep the renewals going, and gets them once it can.
func TestUnwatchedLeasesWaitForANodeThatRefusesThem(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		leases := s.lockAll("k", 150)
		s.nodes[2].Restart(true)
		s.nodes[2].SetFull(true)
		testutil.Must(s, s.nodes[2].Set("k0", "an owner whose release was missed"))
		time.Sleep(20 * time.Second)
		s.wantWithinBudget()

		s.nodes[2].SetFull(false)
		time.Sleep(2 * time.Second)
		s.wantOnAllNodes(leases[1:])

		time.Sleep(2 * redlock.DefaultTTL)
		s.wantWithinBudget()
	})
}

// A sweep sends a slow node no more than it can answer, or other leases' renewals would queue up behind the sweep's.
func TestSweepYieldsToABacklog(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		leases := s.lockAll("k", 1000)
		time.Sleep(5 * time.Second)

		const trip = 300 * time.Millisecond
		s.paths[0].Slow(trip/2, 0)
		s.nodes[0].SetFault(memory.Cut)
		time.Sleep(2 * time.Second)
		s.nodes[0].SetFault(memory.Healthy) // Its recovery begins a sweep.

		total, most := 0, 0
		for range 30 {
			sent := s.paths[0].commandsDuring(func() { time.Sleep(trip) })
			total += sent
			most = max(most, sent)
		}
		if total < len(leases)*9/10 || most > len(leases)/2 {
			s.Errorf("got %d commands, and %d in one round trip", total, most)
		}
	})
}
