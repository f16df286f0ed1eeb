package members

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file distinguishes a pause of this machine from a step in the nodes' clocks. When a hypervisor
// pauses a machine, both its wall clock and its monotonic clock fall behind, so every node's clock
// appears to have stepped.

// pause describes a period during which this machine was paused.
type pause struct {
	step    node.Span // the apparent step in the nodes' clocks
	noticed clock.Instant
}

// RecordClockStep calls [view.recordClockStep], unless a pause of this machine explains the step. It
// implements [node.Membership].
func (p *adapter) RecordClockStep(step node.Span, since clock.Instant) {
	g := p.group
	if p.wasPause(step, since) {
		return
	}
	g.reconcile(func() {
		if g.hasAdapter(p) {
			g.view.recordClockStep(clock.Now(), p.index, g.Members.Load().RestartWait())
		}
	})
}

// wasPause reports whether an apparent step in the node's clock was really a pause of this machine,
// which is the case if a majority of the clocks show the same step. If so, it notifies the Listener,
// because leases have less time left than this machine's clocks indicate.
func (p *adapter) wasPause(step node.Span, since clock.Instant) bool {
	g := p.group
	known := <-g.lastPause
	defer func() { g.lastPause <- known }()

	// Another node's adapter may already have detected this pause. A pause explains only one step per
	// clock.
	noticedMeanwhile := known.noticed != p.explainedBy && known.noticed.Sub(since) > 0
	if noticedMeanwhile && step.Overlaps(known.step) {
		p.explainedBy = known.noticed
		return true
	}

	m := g.Members.Load()
	same := p.nodesWithStep(m, step)
	if !m.Rule.Won(same) {
		return false
	}

	known = pause{step, clock.Now()}
	p.explainedBy = known.noticed
	g.cfg.Logger.Warn("redlock: this machine was paused, or the nodes' clocks jumped", "by", step.High.Round(time.Millisecond))
	if l := g.cfg.Listener; l != nil {
		// The upper bound is the safe estimate. If the clocks stepped back, leases have lost no time.
		l.Paused(max(0, step.High))
	}
	return true
}

// nodesWithStep returns this node and the others whose clocks show the same step. It returns as soon as it
// knows whether they are a majority, so that a hung node causes no delay.
func (p *adapter) nodesWithStep(m *Members, step node.Span) quorum.Set {
	type answer struct {
		index int
		step  node.Span
	}
	g := p.group
	answers := make(chan answer, len(m.Nodes))
	asked := 0
	for _, other := range m.Voters {
		if other.Index != p.index {
			g.background.Go(func() { answers <- answer{other.Index, g.clockStep(other)} })
			asked++
		}
	}

	same := quorum.Set(0).With(p.index)
	var different quorum.Set
	for range asked {
		if m.Rule.Vote(same, different) != quorum.Pending {
			break
		}

		a := <-answers
		// A span that includes zero shows no step. That includes the zero Span of a node that did not
		// answer.
		moved := a.step.Low > 0 || a.step.High < 0
		if moved && a.step.Overlaps(step) {
			same = same.With(a.index)
		} else {
			different = different.With(a.index)
		}
	}
	return same
}

// clockStep returns [node.Node.ClockStep], measured on the node's current master. The measurement
// bypasses the request queue, and its connection may predate a failover, so clockStep reconnects
// first to avoid reading the old master's clock.
func (g *Group) clockStep(n *node.Node) node.Span {
	mayFailOver := n.VotingStatus().NeedsConfirmation()
	if mayFailOver {
		connection.HangUp(g.open, n.Client())
	}
	return n.ClockStep()
}
