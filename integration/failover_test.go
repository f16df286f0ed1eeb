package main

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// redlock failover --plain changes nothing while a replica's clock is ahead, because held keys would expire early
// on that server.
func TestPlainFailoverRefusesAFastClock(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	master, fast := s.setUpFastReplica(2 * time.Second)

	s.wantOutput(s.exits(1, "redlock failover --retry-exit-code 0"), "nothing was changed: the clock of "+fast.addr())
	testutil.Must(t, fast.clock.Step(-2*time.Second))
	s.wantOutput(s.exits(0, "redlock failover "+master.addr()), "No writes were lost")
}

// A Sentinel may not have seen yet that a replica with a fast clock has been given priority 0.
func TestPlainFailoverRightAfterPriorityZero(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	master, fast := s.setUpFastReplica(20 * time.Second)
	fast.must("CONFIG", "SET", "replica-priority", 1)
	s.wantOutput(s.exits(1, "redlock failover"), "nothing was changed: the clock of "+fast.addr())

	// Sentinels read INFO every 10 s. Make them all do so now, so that the test does not depend on chance.
	for _, sentinel := range s.sentinels() {
		sentinel.must("SENTINEL", "DEBUG", "info-period", 100)
	}
	time.Sleep(time.Second)
	master.must("SET", "orders/held", "holder", "PX", 15000)
	for _, sentinel := range s.sentinels() {
		sentinel.must("SENTINEL", "DEBUG", "info-period", 10000)
	}
	time.Sleep(150 * time.Millisecond)

	fast.must("CONFIG", "SET", "replica-priority", 0)
	began := time.Now()
	err := s.succeeds("redlock failover " + master.addr())
	if now := s.masters()[0]; now == fast {
		t.Errorf("the fast replica was promoted; the command returned %v after %v, and EXISTS of a key locked for 15 s is %v",
			err, time.Since(began), now.do("EXISTS", "orders/held").Val())
	}
}

// setUpFastReplica sets up a Sentinel group in Plain mode, in which one replica's clock is ahead.
func (s *site) setUpFastReplica(ahead time.Duration) (master, fast *machine) {
	s.t.Helper()
	s.maxTTL = redlock.DefaultTTL
	inPlainMode(sentinelGroup)(s)
	master, fast = s.masters()[0], s.replicas()[0]

	shutDown(fast)
	s.giveClocks(fast)
	testutil.Must(s.t, fast.clock.Step(ahead))
	boot(fast)
	s.await("the replica", func() error { return s.succeeds("redlock status --ready " + fast.addr()) })
	return master, fast
}
