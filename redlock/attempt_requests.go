package redlock

import (
	"cmp"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file turns the Send effects of an attempt's state machine into requests, and sends them to the
// nodes. The attempt's mu must be held throughout.

// broadcast is Redlock's fan-out: it asks all of the given nodes at once. It does not block, because each
// node has its own queue and goroutine. The replies to a round arrive in [attempt.Answer].
func (a *attempt) broadcast(r *node.Request, nodes quorum.Set) {
	for index, n := range a.members.Nodes {
		if nodes.Has(index) {
			n.Send(r)
		}
	}
}

// send executes a Send effect.
func (a *attempt) send(now clock.Instant, e *protocol.Effect) {
	// The state machine undoes every lost lease, even one whose keys must stay locked.
	if e.Op.Releases() && a.ending.leavesKeys() {
		return
	}
	if e.Op == protocol.Extend { // This renewal replaces any that is waiting for the budget.
		a.leaveBudget()
		a.paceRenewals()
	}

	r := a.requestFor(now, e)
	if e.Retry {
		r = r.AsRetry()
	}
	r.Sent = now
	r.ConfNumber = a.members.Number
	r.OutlastsTTL = a.keyOutlastsTTL(now)
	if e.Round != protocol.NoRound { // The replies are votes.
		r.Round = e.Round
		r.To = a
		r.MaxWait = e.MaxWait
	}

	a.broadcast(r, e.Nodes)
}

// requestFor returns the request for a Send effect.
func (a *attempt) requestFor(now clock.Instant, e *protocol.Effect) *node.Request {
	switch e.Op {
	case protocol.Grant:
		return a.grantRequest(e)
	case protocol.WriteBack:
		return a.writeBackRequest(now, e)
	case protocol.Extend:
		return a.renewalRequest(now, e)
	case protocol.Regrant:
		return a.regrantRequest(e)
	case protocol.Detach:
		return a.detachRequest(now)
	default:
		return a.releaseRequest(now, e)
	}
}

// grantRequest asks for the keys. It carries only the TTL, even if the lease has a longer expiry (R4).
func (a *attempt) grantRequest(e *protocol.Effect) *node.Request {
	return a.owner.Grant(a.machine.TTL, e.Fence, node.GrantOptions{
		Slots:      a.resource.slots,
		MayReplace: a.mayReplace(),
		Resume:     a.resource.ticket != nil,
		Place:      a.place,
	})
}

// writeBackRequest stores what the grant could not: the final fencing token or, in Plain mode, the expiry.
func (a *attempt) writeBackRequest(now clock.Instant, e *protocol.Effect) *node.Request {
	if !a.params().Fenced {
		return a.owner.WriteExpiry(a.renewalTTL(now))
	}

	// The nodes must accept the token even if it is far ahead of their clocks. The exception is a proposal
	// made without knowing the clocks, where the token might come from a single faulty clock.
	knewClocks := a.maxFence != members.NoMaxFence
	return a.owner.WriteBack(e.Fence, knewClocks)
}

// renewalRequest asks the nodes to keep the keys for longer.
func (a *attempt) renewalRequest(now clock.Instant, e *protocol.Effect) *node.Request {
	r := a.owner.Extend(a.renewalTTL(now))
	r.SetReserve(a.machine.Reserve())

	// A Plain renewal does not normally shorten its key, but it must once ExtendFor has moved the expiry earlier.
	if a.machine.Shortens(e.Round) {
		r.AllowShortening()
	}
	return r
}

// renewalTTL returns the TTL that a renewal sets. A job's key must expire keepTTL after its grant, so that the
// next run finds it free even if this one crashes. Each renewal therefore asks only for the time that remains,
// or for the lease's own TTL if that is longer.
//
// If the machine was paused while it acquired the key, the pause may have come before the grant. Counting it
// could free the key early and let the job run twice, so the age then starts when the lease was acquired.
func (a *attempt) renewalTTL(now clock.Instant) time.Duration {
	age := a.machine.LeastAge(now).Truncate(time.Millisecond)
	return max(a.machine.KeyTTL(now), a.keepTTL-age)
}

// regrantRequest restores the keys on a node that lacks them.
func (a *attempt) regrantRequest(e *protocol.Effect) *node.Request {
	options := node.GrantOptions{Slots: a.resource.slots, MayReplace: a.formerValues()}
	r := a.owner.Regrant(a.machine.RegrantTTL(), e.MaxWait, e.Fence, options)
	if a.params().KeepsKey() { // The expiry follows once the node has answered.
		r.To = a
	}
	return r
}

// formerValues returns the values that a node may still store under the key if it missed some of
// this lease's requests: the ticket that the lease was resumed from, or a note left by a repair.
func (a *attempt) formerValues() string {
	if a.resource.ticket == nil && a.keepTTL == 0 {
		return a.mayReplace() // Repairs never touch keys that expire within MaxTTL.
	}
	owners := append(a.resource.ticket.owners(), a.owner.ID())
	return strings.Join(withNotes(owners), " ")
}

// detachRequest passes the keys to a ticket, or to the note that a job has ended.
func (a *attempt) detachRequest(now clock.Instant) *node.Request {
	ttl := cmp.Or(a.keepTTL, a.machine.TTL)
	if a.ending.kind != passToJobNote {
		return a.owner.Detach(ttl, a.ending.owner)
	}

	left := max(ttl-a.machine.Newest().Age(now), time.Millisecond) // A retry must not postpone the key's expiry.
	r := a.owner.Detach(left, a.ending.owner)
	if a.machine.State == protocol.Lost { // See delaysClose.
		r.MakeOptional()
	}
	return r
}

// releaseRequest releases the keys of a lease, or undoes the grants of an attempt that does not hold them.
func (a *attempt) releaseRequest(now clock.Instant, e *protocol.Effect) *node.Request {
	// The ticket's owner still holds the lock after a failed Resume. Restoring the ticket must therefore
	// wait for slow nodes, so even an undo is sent as a holder's release (R9).
	if a.ending.kind == returnToTicket {
		return a.owner.Release(a.replacedTicketTTL(), a.toTicket(now))
	}

	// A release is retried for as long as the keys might still exist. After a Resume, that can be as
	// long as the ticket's remaining time.
	keysLast := max(a.keepTTL, a.machine.LongestKeyTTL(now), a.ticketLeft(now))
	switch {
	case e.Op == protocol.Release:
		return a.owner.Release(keysLast, node.ReleaseOptions{})
	case !a.delivered() && !a.locker.isClosed():
		// The lease never reached a caller, so the process keeps its position in the wait queues.
		// After Close it has stopped waiting, and the undo must not add it to those queues again.
		return a.owner.Undo(keysLast, node.ReleaseOptions{Place: a.place})
	default:
		return a.owner.Undo(keysLast, node.ReleaseOptions{})
	}
}

// releaseInBackground releases the keys on every node that stores owner, such as an earlier ticket. ttl is
// an upper bound on the time until the keys would expire anyway.
func (a *attempt) releaseInBackground(owner string, ttl time.Duration) {
	a.sendRelease(node.KnownOwner(owner, a.resource.keys...).Release(ttl, node.ReleaseOptions{}))
}

// sendRelease queues a release for all nodes, behind any grants and outside any round.
func (a *attempt) sendRelease(r *node.Request) {
	r.Sent = clock.Now()
	r.AfterGrants = true
	for _, n := range a.members.Voters {
		n.Send(r)
	}
}
