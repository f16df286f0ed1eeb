package members

import (
	"math"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/quorum"
)

// NoMaxFence is the maxFence of a proposal that was made without knowing a majority of the clocks.
const NoMaxFence uint64 = math.MaxUint64

// proposalMargin is how far a proposal is ahead of the nodes' clocks when the grant arrives.
const proposalMargin = 3 * time.Millisecond

// Proposal returns the fencing token to propose in grants sent at now, in units of
// [protocol.FenceTick]. The token is later than every node's clock at the time the grants arrive, so
// all nodes grant the same token and no second round trip is needed (R5). Clocks more than MaxAhead
// ahead of the median are ignored. A lease gets a token above maxFence only if too few nodes grant a
// smaller one; see [protocol.Reply].
func (m *Members) Proposal(now clock.Instant) (fence, maxFence uint64) {
	var buffer [8]time.Duration // avoids an allocation for small deployments
	clocks := buffer[:0]
	var known quorum.Set
	for _, n := range m.Voters {
		// If the node loses its data, its fencing tokens restart from its clock after a restart wait, and
		// must exceed all earlier proposals. The limit keeps the estimate less than a restart wait ahead of
		// the clock, even in a process that was stopped for a long time.
		if shown, ok := n.ClockOnArrival(now, clock.Drift(m.stored.MaxTTL)); ok {
			clocks = append(clocks, shown)
			known = known.With(n.Index)
		}
	}
	if !m.Rule.Won(known) {
		return node.AnyFence, NoMaxFence // each node uses its own clock
	}

	limit := timing.Median(clocks) + schema.MaxAhead // Median sorts the clocks.
	within, _ := slices.BinarySearch(clocks, limit)  // number of clocks that are not too far ahead
	latest := clocks[within-1]
	return uint64((latest + proposalMargin) / protocol.FenceTick), uint64(limit / protocol.FenceTick)
}

// KnowsClocks reports whether enough node clocks are known to make a proposal: either all of them, or
// a majority, provided that all known clocks agree. If they disagree, the missing ones are needed to tell
// which are wrong.
func (m *Members) KnowsClocks(now clock.Instant) bool {
	var known quorum.Set
	var clocks []int64
	for _, n := range m.Voters {
		if us := n.Clock(now); us != 0 {
			known = known.With(n.Index)
			clocks = append(clocks, us)
		}
	}

	if known == m.Rule.Members() {
		return true
	}
	return m.Rule.Won(known) && slices.Max(clocks)-slices.Min(clocks) < schema.MaxAhead.Microseconds()
}
