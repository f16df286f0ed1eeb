package protocol

import (
	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file notices that a node lacks the key of a lease with an expiry, in Plain mode. Any renewal restores
// the key, but a lease that relies on its expiry may wait hours for the budget. Until then it would stay on
// a bare majority, where one restart frees its key.

// RenewedAt returns when the lease last asked the nodes for its key, whether or not they answered. It is
// valid only for a lease that relies on its expiry.
func (a *Attempt) RenewedAt() clock.Instant {
	if a.kept.renewedAt == (clock.Instant{}) {
		return a.started
	}
	return a.kept.renewedAt
}

// RenewedBefore returns what [Attempt.RenewedAt] returned before the last renewal. After a KeyRestored
// effect, the node may have lost its keys at any time since then.
func (a *Attempt) RenewedBefore() clock.Instant { return a.kept.renewedBefore }

// MayGainANode reports whether a renewal is likely to store the key on a node that lacks it. That is so for
// the first renewal after an incomplete grant, and for one TTL after a rival has got to a node first. It is
// valid only for a lease that relies on its expiry.
func (a *Attempt) MayGainANode() bool {
	lacksAGrant := a.round.Op == WriteBack && a.GrantRound().granted != a.rule.Members()
	outlastsRival := a.kept.contested != 0 && a.kept.rivalKey.Left(a.RenewedAt()) > 0
	return lacksAGrant || outlastsRival
}

// onRegrantReply handles a node's reply to a regrant, which is not a vote.
func (a *Attempt) onRegrantReply(out *Effects, now clock.Instant, node int, reply *Reply) {
	one := quorum.Set(0).With(node)
	switch reply.Vote {
	case Refused:
		a.recordContest(now, one)
	case Granted:
		a.onKeyCreated(out, now, node)
		if a.State != Held || a.kept == nil {
			return
		}

		// A rival explains why this key was missing, but says nothing about other keys.
		if !a.kept.contested.Has(node) {
			out.add(Effect{Kind: KeyRestored})
		}
		a.kept.contested &^= one
	}
}

// recordContest records that nodes have refused to grant the key, because it has another owner there.
func (a *Attempt) recordContest(now clock.Instant, nodes quorum.Set) {
	if a.kept == nil || nodes&^a.kept.contested == 0 {
		return
	}
	a.kept.contested |= nodes
	a.kept.rivalKey = clock.Window{Start: now, Length: a.TTL + clock.Drift(a.TTL)}
}
