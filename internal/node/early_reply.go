package node

import (
	"cmp"
	"slices"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file passes the replies to early requests on to their batch, or discards them; see early.go.

// Received handles the replies to the oldest part, which have just arrived. It passes on those that the
// current batch is waiting for, and discards the others. It implements [connection.Guest].
func (e *earlySender) Received() {
	oldest := e.parts[0]
	e.parts = slices.Delete(e.parts, 0, 1)

	isAwaited := false
	for i := range oldest.requests {
		early := &oldest.requests[i]
		if p := e.sent[early.Request]; p.awaitsEarlyReply() && !p.delivered {
			isAwaited = true
		} else {
			early.delivered = true // so that [transport.askAgain] ignores it
		}
	}

	result := e.t.readPart(oldest, isAwaited)
	if isAwaited {
		e.result.lacksScript = e.result.lacksScript || result.lacksScript
		e.result.outage = cmp.Or(e.result.outage, result.outage)
	}

	votesCount := e.t.cfg.Plain || e.t.confirmPart(oldest)
	now := clock.Now()
	for i := range oldest.requests {
		e.passOn(&oldest.requests[i], votesCount, now)
	}
}

// awaitsEarlyReply reports whether the current batch is counting on the early reply to p, which may be nil.
func (p *pending) awaitsEarlyReply() bool { return p != nil && p.early && !p.answered }

// readPart answers a part's requests from its commands' results. If no batch awaits the part, its replies
// may have arrived long ago, and say nothing about the node's clock or distance.
func (t *transport) readPart(p *part, isAwaited bool) tryResult {
	t.swapState(p)
	defer t.swapState(p)

	if t.cfg.Plain {
		if isAwaited {
			t.node.clock.observeTrip(clock.Now().Mono() - t.sentAt.Mono())
		}
		return t.readCommands(nil)
	}

	if !isAwaited { // Read only the releases, whose replies contain no clock.
		p.invocations = slices.DeleteFunc(p.invocations, func(c invocation) bool { return isVote(c.requests[0]) })
	}
	return t.readInvocations(p.invocations, nil, false)
}

// confirmPart reports whether the votes in a Fenced part count. The batch ahead may have brought new info
// since the part was sent, or failed to check it (R6, R12).
func (t *transport) confirmPart(p *part) bool {
	sent, latest := p.status, t.node.VotingStatus()
	isChecked := !t.reader.stale && !t.reader.hasFailed && p.sentAt.Sub(t.reader.at) < InfoInterval
	isUnchanged := latest.Meta == sent.Meta && latest.Events == sent.Events

	// Only a batch's own pipeline waits for replicas, or replaces an old connection to a suspect master.
	if !isChecked || !isUnchanged || latest.Replicas > 0 || latest.Suspect {
		return false
	}
	if p.events == nil { // The part needed no confirmation.
		return true
	}

	t.swapState(p)
	defer t.swapState(p)
	same, _ := t.readConfirmation(confirmation{events: p.events})
	return same
}

// passOn gives an early reply to its request in the current batch, if the reply is still usable.
func (e *earlySender) passOn(early *pending, votesCount bool, now clock.Instant) {
	n := e.t.node
	status := n.VotingStatus()
	isUsable := early.answered && (votesCount || !isVote(early)) && status.whyUncounted(early.Request) == nil

	// If a release has deleted nothing, its next copy must not assume that this one did.
	hadNoEffect := early.Op.Releases() && !early.mayHaveRun && early.reply.Vote != protocol.Granted

	p, wasAwaited := e.forget(early.Request)
	switch {
	case p == nil:
		// The request is still queued, and a later batch will send it again.
		if hadNoEffect {
			n.queue.markUnsent(early.Request)
		}

	case !wasAwaited:
		// The batch has already answered the request, or has sent its own copy.
		p.mayHaveRun = !hadNoEffect

	case !isUsable:
		p.mayHaveRun = !hadNoEffect
		p.alone = early.alone
		e.result.again = true

	default:
		// A vote is delivered at once. An error waits for the end of the batch, which may resend the request.
		// So does a reply from the wrong server, which [transport.finalizeReplies] turns into an error.
		*p = *early
		if p.reply.Err == nil && !status.IsWrongServer() {
			p.deliver(now, n.Index, &p.reply)
		}
	}
}

// forget stops waiting for r's early reply. It returns r's place in the current batch, or nil, and
// whether the batch was counting on the reply.
func (e *earlySender) forget(r *Request) (p *pending, wasAwaited bool) {
	p = e.sent[r]
	wasAwaited = p.awaitsEarlyReply()

	delete(e.sent, r)
	if p != nil {
		p.early = false
	}
	return p, wasAwaited
}

// mergeResults is called after every try of the batch, with the result of the batch's own pipeline. It returns
// the result for the whole batch, including the requests that were sent early.
func (e *earlySender) mergeResults(try tryResult) tryResult {
	// If the batch had no pipeline of its own, nothing has read the early replies yet.
	if len(e.parts) > 0 && e.trips == 0 && !e.conn.IsClosed() {
		if err := e.conn.Flush(e.t.node.ctx, e.t.client); err != nil {
			try.outage = nodeerr.Explain(err, e.t.cfg.Timeout).AsOutage()
		}
	}
	if len(e.parts) > 0 && e.conn.IsClosed() {
		e.abandon()
	}

	try.again = try.again || e.result.again
	try.outage = cmp.Or(try.outage, e.result.outage)
	e.result = tryResult{}
	return try
}

// abandon gives up the parts of a connection that is gone. Their grants may still arrive, even after their
// releases (R4).
func (e *earlySender) abandon() {
	for r := range e.sent {
		if r.Op.Grants() {
			r.owner.grantWasResent.Store(true) // must precede the read of released; see [Owner.release]
			r.owner.inDoubt.Store(true)
			e.t.grantsUntil = e.t.lastDeadline
		}

		p, wasAwaited := e.forget(r)
		if wasAwaited {
			p.answered = p.isObsolete()
			e.result.again = true
		}
	}

	e.parts = nil
	e.closeCodec() // It may have stopped in the middle of a reply.
}
