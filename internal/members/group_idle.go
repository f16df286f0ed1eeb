package members

import (
	"math/rand/v2"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
)

// This file keeps an idle client in contact with its nodes.

// StayInContact makes the group read the nodes' info periodically until it is closed, even if it has no
// configuration yet because the nodes are down or new. That sets up new nodes, and starts any restart wait long
// before the process needs a lock. The first read is due after half of MaxTTL. It does nothing in Plain mode.
func (g *Group) StayInContact() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.startIdleTimerLocked(g.Members.Load())
}

// startIdleTimerLocked schedules [Group.refreshIdleNodes], unless it is already scheduled.
func (g *Group) startIdleTimerLocked(m *Members) {
	if g.idleTimer == nil && !g.view.closed && !g.cfg.Plain {
		g.idlePhase = rand.N(time.Hour)
		g.idleTimer = time.AfterFunc(m.maxInfoAge(), g.refreshIdleNodes)
	}
}

// refreshIdleNodes pings every voter whose last info is older than maxInfoAge, which verifies that info.
// Without this, a process that locks once an hour would not learn of a membership change until the
// old nodes had been shut down. AskInfo would force the info script, which costs a node six times as
// much as a recheck.
func (g *Group) refreshIdleNodes() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.view.closed {
		return
	}

	m := g.Members.Load()
	if m.Conf == nil { // A request would make the queues probe twice a second for as long as the nodes are unusable.
		g.background.Go(g.checkWhileIdle)
		return
	}

	now := clock.Now()
	for _, n := range m.Voters {
		if now.Sub(g.view.observed[n.Index].askedAt) > m.maxInfoAge() {
			n.Send(node.Ping())
		}
	}

	// Each process has its own phase, or a fleet that has started together would overload a small node with its pings.
	period := max(m.maxInfoAge(), time.Millisecond)
	g.idleTimer.Reset(period - (now.Mono()+g.idlePhase)%period)
}

// checkWhileIdle checks the nodes, and then schedules the next call of [Group.refreshIdleNodes].
func (g *Group) checkWhileIdle() {
	g.Check(g.open)

	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.view.closed {
		g.idleTimer.Reset(g.Members.Load().maxInfoAge())
	}
}
