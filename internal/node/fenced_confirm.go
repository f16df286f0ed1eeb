package node

import (
	"cmp"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file confirms the replies of a node that has replicas or may evict keys (R12). Up to three
// commands follow the requests in the same pipeline: a write and WAIT if Replicas is set, and
// lua/events.lua if scripts may call INFO. The replies count only if enough replicas acknowledge the
// write, and no event, such as a promotion or an eviction, has occurred since the client last read the
// node's info. Other nodes skip confirmation entirely.

// confirmation holds the commands that confirm the preceding invocations in a pipeline.
type confirmation struct {
	touch, events *redis.Cmd    // nil if they are not sent
	wait          *redis.IntCmd // nil if the node's Replicas setting is 0
}

// needsConfirmation reports whether the replies to these invocations must be confirmed. While the
// node is down, that includes invocations without votes, because a successful probe marks the node as up,
// and a probe may consist only of releases.
func (t *transport) needsConfirmation(invocations []invocation) bool {
	if !t.status.NeedsConfirmation() {
		return false
	}
	hasVote := func(inv invocation) bool { return slices.ContainsFunc(inv.requests, isVote) }
	return t.node.Down() != nil || slices.ContainsFunc(invocations, hasVote)
}

// isVote reports whether anything depends on the reply to a request. Losing an ordinary release is
// harmless, because the key soon expires, but the release of a ticket must not be lost.
func isVote(p *pending) bool { return !p.Op.Releases() || p.ofTicket }

// appendConfirmation appends the confirmation to a pipeline.
func (t *transport) appendConfirmation(pipe redis.Pipeliner, invocations []invocation) (c confirmation) {
	if replicas := t.status.Replicas; replicas > 0 {
		// WAIT returns at once if the replicas have acknowledged all earlier writes, and the requests may
		// write nothing. A dummy write makes the replicas prove that they still follow this master.
		c.touch = t.command(&invocation{script: &touchScript})

		// Normally WAIT must return before its reply becomes overdue, which can happen as early as half
		// the timeout.
		limit := t.cfg.Timeout * 2 / 5
		if left := t.holdersWait(invocations); left > limit {
			limit = left

			// This WAIT may outlast the timeout, in which case new connections race this one. They must not win
			// merely by answering PING. This also makes [sender.markSlow] keep an error that names the replicas.
			t.wait.candidateReplicas = schema.Confirmers(replicas)
		}

		// A timeout of 0 would make WAIT block forever.
		c.wait = redis.NewIntCmd(t.node.ctx, "WAIT", schema.Confirmers(replicas), max(1, limit.Milliseconds()))
		_ = pipe.Process(t.node.ctx, c.touch)
		_ = pipe.Process(t.node.ctx, c.wait)
	}

	if !t.reader.NeedsSeparateINFO() {
		c.events = t.command(&invocation{script: &eventsScript})
		_ = pipe.Process(t.node.ctx, c.events)
	}
	return c
}

// holdersWait returns how much longer holders can use the votes in invocations (R9). It returns 0
// unless the node is already down for being slow, because until then new locks are queued behind
// the batch.
func (t *transport) holdersWait(invocations []invocation) (left time.Duration) {
	if !nodeerr.IsSlow(t.node.Down()) {
		return 0
	}

	now := clock.Now()
	for _, invocation := range invocations {
		for _, p := range invocation.requests {
			if isVote(p) && p.holderWaits(now) {
				left = max(left, p.timeLeft(now))
			}
		}
	}
	return min(left, t.cfg.MaxReplyWait)
}

// confirm reports whether a pipeline's votes are confirmed. If not, it records in try that either the
// requests must be resent or the node is unavailable.
//
// The unconfirmed requests fail with try.outage. It is always marked as an outage, because the sender
// would otherwise blame a permanent error on the request, and never retry a ticket's release.
func (t *transport) confirm(c confirmation, try *tryResult) bool {
	if try.outage != nil {
		try.outage = try.outage.AsOutage()
		return false
	}

	same, err := t.readConfirmation(c)
	switch {
	case redis.HasErrorPrefix(err, "NOSCRIPT"):
		clear(t.loaded)
		try.again = true
	case err != nil:
		try.outage = nodeerr.Explain(err, t.cfg.Timeout).AsOutage()
	case !same:
		// Read the info here, because a batch that contains only releases would not read it.
		t.reader.stale = true
		if _, failed := t.checkInfo(); failed != nil && failed.Unavailable {
			try.outage = failed
		} else {
			try.again = true
		}
	default:
		return true
	}
	return false
}

// takeBackVotes discards the votes of a pipeline whose confirmation or recheck has failed. Their
// requests are then resent, or fail with the batch's outage.
func takeBackVotes(invocations []invocation) {
	for _, invocation := range invocations {
		for _, p := range invocation.requests {
			if isVote(p) {
				p.takeBack()
			}
		}
	}
}

// readConfirmation returns an error unless enough replicas have confirmed. same reports whether the
// node's meta key and events still match the voting status with which the requests were sent.
func (t *transport) readConfirmation(c confirmation) (same bool, _ error) {
	if c.wait != nil {
		if err := cmp.Or(c.touch.Err(), c.wait.Err()); err != nil {
			return false, err
		}
		t.loaded[&touchScript] = true

		if have := int(c.wait.Val()); have < schema.Confirmers(t.status.Replicas) {
			why := schema.UnconfirmedError(have, t.status.Syncing, t.status.Replicas)
			if t.status.NoWrites == nil { // The node's info shows enough replicas, so a longer WAIT may succeed.
				why.Cause = nodeerr.ErrSlowReplicas
			}
			return false, why
		}
	}

	if c.events == nil { // Scripts are not allowed to call INFO here, so the check needs extra round trips.
		settings, _ := t.infoArgs()
		info, err := t.reader.Reread(t.node.ctx, t.client, settings)
		return info.Meta == t.status.Meta && info.Events == t.status.Events, err
	}

	shown, err := c.events.StringSlice()
	t.loaded[&eventsScript] = err == nil
	return slices.Equal(shown, []string{t.status.Meta, t.status.Events}), err
}
