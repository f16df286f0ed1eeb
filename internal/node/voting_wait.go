package node

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// WaitLeft returns a lower bound on the time remaining in the node's restart wait, during which it
// grants no new locks to any client (R6). It returns 0 if the node's last info does not prove that
// there is a wait.
//
// A node without settings has not started its wait. It grants nothing until a client sets it up, and
// then waits according to that client's MaxTTL. ttl may be the TTL of any lease, because no client's
// MaxTTL is shorter than that (A5).
func (n *Node) WaitLeft(now clock.Instant, ttl time.Duration) time.Duration {
	status, last := n.VotingStatus(), n.clock.last.Load()
	if last == nil || status.Refusal() != nil { // Other clients may be using a different server.
		return 0
	}

	ready := status.Ready
	if status.Meta == "" {
		ready = status.AsOf.Add(schema.RestartWait(ttl))
	}

	// The node's clock was read at some point during the last round trip, and may run fast (A1).
	shown := time.Unix(0, int64(last.ahead.High+last.at.Mono()))
	if !ready.After(shown) {
		return 0
	}
	left := ready.Sub(shown)
	return max(0, left-clock.Drift(left)-now.Sub(last.at))
}
