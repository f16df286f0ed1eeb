package members

import (
	"slices"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file carries out the steps that view_takeover.go decides on. Each of them reads a node's info, which also stores
// the node's update.

// hasNewStep reports whether a node has a step that it did not have before. A step that keeps failing is not new,
// so it cannot cause a busy loop. The node's probes retry it.
func hasNewStep(before, now *node.VotingStatus) bool {
	old, next := before.Update.Servers, now.Update.Servers
	isNewWrite := next.Record != "" && (old.Record == "" || old.From != next.From)
	isNewRead := now.Rereads > 0 && now.Rereads != before.Rereads
	return isNewWrite || isNewRead
}

// promptDials is how many times per [node.InfoInterval] a new connection may lead straight to a step. A takeover
// needs two or three.
const promptDials = 20

// stepLimiter prevents a busy loop if a node's addresses lead to different servers, none of which may vote. The node
// then keeps switching between them, and each switch yields a new step.
type stepLimiter struct {
	dials int64         // the node's number of dials at its last step
	since clock.Instant // when the present interval began
	count int           // the steps in this interval that have followed a dial
}

// allows reports whether a node may take a new step at once. dials is its number of dials so far.
func (l *stepLimiter) allows(now clock.Instant, dials int64) bool {
	if now.Sub(l.since) >= node.InfoInterval {
		l.since = now
		l.count = 0
	}
	if dials != l.dials {
		l.dials = dials
		l.count++
	}
	return l.count <= promptDials
}

// takeStepLocked makes a node take its step, either now or with its next rate-limited read.
func (g *Group) takeStepLocked(p *adapter) {
	if p.steps.allows(clock.Now(), p.dials.Load()) {
		p.node.TakeStep()
	} else {
		p.node.AskInfo()
	}
}

// staleWitnesses returns the nodes that must reply again before a takeover can be announced, because their
// last replies predate the loss; see [view.markStaleInfo].
func (g *Group) staleWitnesses() (nodes quorum.Set) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.takingOver == 0 {
		return 0
	}

	lastLoss := g.view.lastLoss()
	for i, o := range g.view.observed {
		if o.askedAt.Mono() < lastLoss.Mono() {
			nodes = nodes.With(i)
		}
	}
	return nodes
}

// awaitTakeovers lets the takeovers in progress finish before the group is closed. Otherwise, if all processes
// were short-lived, it could take several of them to start a node's restart wait.
func (g *Group) awaitTakeovers() {
	g.await(2*g.cfg.Timeout, func() bool {
		isBusy := func(n *node.Node) bool {
			o := g.view.observed[n.Index]
			isAwaited := !g.view.responded.Has(n.Index) || n.VotingStatus().HasStep() || o.hasStaleInfo
			return isAwaited && !o.hasFailed()
		}
		isEmpty := func(o observedState) bool { return o.info.IsEmpty() }

		voters := g.Members.Load().Voters
		mayHaveTakeover := g.takingOver != 0 || (!g.votingKnown && slices.ContainsFunc(g.view.observed, isEmpty))
		isActive := mayHaveTakeover && slices.ContainsFunc(voters, (*node.Node).IsInUse)
		return !isActive || !slices.ContainsFunc(voters, isBusy)
	})
}
