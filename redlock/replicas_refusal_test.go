package redlock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// R6: a promoted replica that refuses writes, for lack of replicas or because it cannot save, cannot
// store its restart wait. When it accepts writes again, it must not serve Resume before it has stored
// the wait.
func TestResumeAfterRefusedWrites(t *testing.T) {
	t.Run("NOREPLICAS", func(t *testing.T) { resumeAfter(t, "NOREPLICAS Not enough good replicas to write.") })
	t.Run("MISCONF", func(t *testing.T) { resumeAfter(t, "MISCONF Errors writing to the AOF file") })
}

func resumeAfter(t *testing.T, refusal string) {
	for refusesFor := time.Second; refusesFor < 2*time.Second; refusesFor += 400 * time.Millisecond {
		t.Run(refusesFor.String(), func(t *testing.T) {
			testutil.Layout{Replicas: 2, Setting: 2}.Run(t, func(g *testutil.Groups) {
				first, second, next := g.Follower(), g.Follower(), g.Servers[1]
				ticket := g.Ticket(first, "k")
				g.Stall(next)
				lease, err := first.Resume(g.Context(), ticket)
				g.Must(err)
				time.Sleep(10 * time.Millisecond)

				var refuses atomic.Bool
				next.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
					if refuses.Load() && memory.Writes(cmd) {
						c.WriteError(refusal)
						return true
					}
					return next.Answer(c, cmd, args...)
				})
				g.Servers[0].SetFault(memory.Hung)
				g.Failover(next)
				refuses.Store(true) // until a replica has loaded its data
				defer time.AfterFunc(refusesFor, func() { refuses.Store(false) }).Stop()

				for ; lease.Err() == nil; time.Sleep(50 * time.Millisecond) {
					ctx, cancel := context.WithTimeout(g.Context(), time.Second)
					_, err := second.Resume(ctx, ticket)
					cancel()
					if err == nil && lease.Err() == nil {
						g.Fatalf("two holders by one ticket: the first one has %v left", lease.Left())
					}
				}
			})
		})
	}
}

// R12: a master that was replaced answers NOREPLICAS if it has min-replicas-to-write. Holders leave
// it in time, and so does a client that only wants a new lock.
func TestClientLeavesAMasterThatRefusesWrites(t *testing.T) {
	for name, setting := range map[string]int{"with Replicas": 2, "without": 0} {
		t.Run(name, func(t *testing.T) {
			testutil.Layout{Replicas: 2, Setting: setting}.RunWithAnyInfo(t, func(g *testutil.Groups) {
				g.SetMinReplicas(1)
				idle, next := g.Follower(), g.Servers[1]
				g.AwaitGrants(idle)
				lease := g.Lock(g.Follower(), "k")
				g.Promote(next)
				g.Follow(g.Servers[2], next)
				time.Sleep(testutil.GroupTTL / 2) // Sentinel names the new master later.
				g.WantRefusal(idle, "NOREPLICAS")
				g.Move(next)
				g.AwaitGrants(idle)
				g.Must(lease.Err())
			})
		})
	}
}
