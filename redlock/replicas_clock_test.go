package redlock_test

import (
	"context"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A2: Redis replicates a key's absolute expiry time, not its remaining TTL. A failover to a server
// whose clock is ahead therefore acts as a clock step: tickets and finished jobs expire earlier by
// exactly that offset. The restart wait protects leases.
func TestLongKeysAfterAFailoverToAnotherClock(t *testing.T) {
	const keep, ahead, slack = 3 * testutil.GroupTTL, testutil.GroupTTL * 4 / 5, 200 * time.Millisecond
	for name, store := range map[string]func(g *testutil.Groups){
		"job": func(g *testutil.Groups) { g.Must(g.Follower().Once(g.Context(), "k", keep, emptyJob)) },
		"ticket": func(g *testutil.Groups) {
			_, err := g.Lock(g.Follower(), "k").DetachFor(g.Context(), keep)
			g.Must(err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			// lasts returns how long the key stays locked if the new master's clock has the given
			// offset.
			lasts := func(offset time.Duration) (after time.Duration) {
				testutil.Layout{Replicas: 2, Setting: 2}.Run(t, func(g *testutil.Groups) {
					g.Servers[1].SetAhead(offset)
					began := time.Now()
					store(g)
					g.Failover(g.Servers[1])
					ctx, cancel := context.WithTimeout(g.Context(), 2*keep)
					defer cancel()
					_, err := g.Follower().Lock(ctx, "k")
					g.Must(err)
					after = time.Since(began)
				})
				return after
			}
			usual := lasts(0)
			if early := usual - lasts(ahead); usual < keep || (early-ahead).Abs() > slack {
				t.Errorf("the key lasts %v, and %v less with a clock that is %v ahead", usual, early, ahead)
			}
		})
	}
	t.Run("lease", func(t *testing.T) {
		testutil.Layout{Replicas: 2, Setting: 2}.Run(t, func(g *testutil.Groups) {
			g.Servers[1].SetAhead(ahead)
			lease := g.Lock(g.Locker(redlock.Config{NoRenew: true}), "k")
			g.Failover(g.Servers[1])
			if g.Contend(g.Follower(), lease) == nil {
				g.Error("the new master grants no lock")
			}
		})
	})
}
