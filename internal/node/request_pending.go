package node

import (
	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file tracks a request while it is in a batch.
//
// A request whose reply is lost may have been executed, or may still be. Five flags record this. The first
// three describe one request, and the last two outlive it, because they concern the owner's release.
//
//	flag                  set by                          read by
//
//	pending.mayHaveRun    whatever resends the request    missedKey, readUpdate: a release that finds no
//	                      within its batch; takeBatch     key has succeeded. addInquiry, readRefusal: a
//	                      copies it from sentBefore       Plain grant looks for its own first copy.
//
//	Request.sentBefore    nextTry, askAgain, AsRetry and  takeBatch; answerIfUseless; mayGoEarly
//	                      copyEarly, to carry that fact
//	                      through the queue
//
//	Request.isRetry       AsRetry, when package protocol  keepLocked, releasesLeft: the first try is
//	                      repeats a request               already retained and counted.
//
//	Owner.grantWasResent  prepareResend, nextTry and      Owner.release: a Fenced release leaves a
//	                      abandon                         tombstone. WasSentTwice; answerIfUseless
//
//	Owner.inDoubt         failPlain, abandon              repeatIfOvertaking: a Plain release is repeated.

// pending is a request in a batch.
type pending struct {
	*Request
	answered   bool // the reply is known, either from the node or determined locally
	alone      bool // it needs its own invocation, because the node rejected a shared one
	mayHaveRun bool // the node may have executed an earlier copy
	early      bool // it was sent before the batch, and its reply has not been read; see early.go
	// delivered is set if the Sink has received a reply, or will receive one from a later batch.
	delivered bool
	reply     protocol.Reply
}

// fail answers the request with an error.
func (p *pending) fail(why *nodeerr.Error) {
	p.answered = true
	p.reply = protocol.Reply{Err: why}
}

// takeBack discards the request's reply, so that it is sent again.
func (p *pending) takeBack() {
	if p.Op.Releases() && p.reply.Vote == protocol.Granted {
		p.mayHaveRun = true // The next copy will not find the key, because this one deleted it.
	}
	p.answered = false
	p.reply = protocol.Reply{}
}

// answerIfUseless answers a request locally if it no longer needs to be sent. notGranting is the
// reason why the node is not granting locks, or nil.
func (p *pending) answerIfUseless(n *Node, now clock.Instant, notGranting *nodeerr.Error) {
	if p.Op.Releases() {
		if !p.owner.grantsAt.has(n.Index) {
			p.skipRelease(notGranting)
		}
		return
	}

	// Nothing is needed after a release, and a grant must not be resent after a Detach; see isObsolete.
	mayArriveTwice := p.sentBefore && p.owner.grantWasResent.Load()
	if p.owner.released.Load() || (mayArriveTwice && p.isObsolete()) {
		p.answered = true // The reply is no longer needed, so leave it empty rather than report an error.
		return
	}

	holderHasLeft := p.Op.OfHolder() && !p.holderWaits(now)
	if holderHasLeft || (p.Op == protocol.Grant && p.hasQueuedTooLong(n, now)) {
		p.fail(errLate)
	}
}

// skipRelease answers a release on behalf of a node that cannot be storing the key.
func (p *pending) skipRelease(notGranting *nodeerr.Error) {
	if notGranting != nil {
		p.fail(notGranting) // A node that is not granting locks must not count toward the majority.
		return
	}
	p.answered = true
	p.reply.Vote = protocol.Refused
}

// hasQueuedTooLong reports whether a grant has waited so long that the process must be overloaded.
func (p *pending) hasQueuedTooLong(n *Node, now clock.Instant) bool {
	// The batch ahead may have been resent, which takes two more round trips.
	longestWait := n.Patience() + 2*min(n.MinRTT(), n.cfg.Timeout)

	// If the lease has become a ticket, a late grant could lock the key again after UnlockTicket. The node
	// prevents that only for [transport.longestGrant], which does not allow for those two round trips.
	if p.owner.detached.Load() {
		longestWait = n.cfg.Timeout
	}

	waited := min(now.Sub(p.Sent), n.OpenFor(now)) // The time spent dialing is not a sign of overload.
	return waited > longestWait
}

// isObsolete reports whether a request that was lost with its connection must not be resent, usually
// because its caller already has an answer or has released the owner. A release is never obsolete (R4).
func (p *pending) isObsolete() bool {
	// Do not resend a grant after a Detach. The second copy would put the ticket on the node, and
	// the first copy could then arrive after the ticket has been used.
	isTooLate := p.Op == protocol.Grant && p.owner.detached.Load()
	return !p.Op.Releases() && (p.delivered || isTooLate || p.owner.released.Load())
}

// nextTry returns a copy of the request for a later batch, which will deliver the reply to the
// Sink. connected reports whether the current try may have reached the node.
func (p *pending) nextTry(connected bool) *Request {
	p.delivered = true
	if p.Op.Grants() {
		p.owner.grantWasResent.Store(true) // The first copy may still arrive, even after the release.
	}

	again := *p.Request
	again.sentBefore = p.mayHaveRun || connected
	return &again
}

// deliver passes a reply to the request's Sink, unless one has already been delivered.
func (p *pending) deliver(at clock.Instant, node int, reply *protocol.Reply) {
	if p.To != nil && !p.delivered {
		p.delivered = true
		p.To.Answer(at, node, p.Request, reply)
	}
}
