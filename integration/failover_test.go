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
	s.maxTTL = redlock.DefaultTTL
	inPlainMode(sentinelGroup)(s)
	master, fast := s.masters()[0], s.replicas()[0]
	shutDown(fast)
	s.giveClocks(fast)
	testutil.Must(t, fast.clock.Step(2*time.Second))
	boot(fast)
	s.await("the replica", func() error { return s.succeeds("redlock status --ready " + fast.addr()) })

	s.wantOutput(s.exits(1, "redlock failover --retry-exit-code 0"), "nothing was changed: the clock of "+fast.addr())
	testutil.Must(t, fast.clock.Step(-2*time.Second))
	s.wantOutput(s.exits(0, "redlock failover "+master.addr()), "No writes were lost")
}
