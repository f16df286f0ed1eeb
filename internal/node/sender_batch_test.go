package node

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// During a burst, a yield lasts until all other goroutines have run, so a release that waits for every
// yield would time out on healthy nodes. After a slow yield, batches are therefore sent without
// yielding for ten times as long.
func TestNoYieldAfterASlowOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &sender{node: &Node{}, queue: &requestQueue{}, transport: &transport{}, limit: firstRequests}
		const slow = 2 * slowYield
		for i, step := range []struct {
			idle, yieldTakes time.Duration
			yields           bool
		}{
			{0, slowYield / 2, true},
			{0, slow, true},
			{0, slow, false},
			{9 * slow, slow, false},
			{slow, 0, true},
		} {
			time.Sleep(step.idle)
			yielded := false
			s.gather(func() {
				yielded = true
				time.Sleep(step.yieldTakes)
			})
			if yielded != step.yields {
				t.Errorf("batch %d has yielded: %v, want %v", i, yielded, step.yields)
			}
		}
	})
}

// On a distant node a grant may wait for two more round trips, unless its lease has been detached:
// UnlockTicket does not block a delayed grant for that long.
func TestDetachedGrantGetsNoExtraTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &Node{cfg: Config{Timeout: time.Second}}
		n.clock.minRTT.Store(int64(400 * time.Millisecond))
		n.openedAt.Store(int64(clock.Now().Mono()))
		for _, detached := range []bool{false, true} {
			p := pending{Request: &Request{Op: protocol.Grant, owner: NewOwner("owner", "k"), Sent: clock.Now()}}
			p.owner.detached.Store(detached)
			time.Sleep(1500 * time.Millisecond)
			p.answerIfUseless(n, clock.Now(), nil)
			if p.answered != detached {
				t.Errorf("detached: %v; dropped: %v", detached, p.answered)
			}
		}
	})
}
