package members

import (
	"context"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file writes the first configuration to new nodes as soon as their restart wait is over. Until
// then, the nodes refuse any client that was given fewer addresses. The write therefore cannot wait
// for this process's next request, because the process may be idle or may exit after one lock.

// firstConf holds the schedule for writing the nodes' first configuration.
type firstConf struct {
	due   time.Time   // zero if no write is scheduled
	timer *time.Timer // calls writeFirstConf; created on first use
}

// scheduleFirstConfLocked schedules the first configuration to be written when the last restart wait
// ends, provided that all nodes are set up for this client's node count and none has a configuration.
func (g *Group) scheduleFirstConfLocked(m *Members) {
	if m.Conf != nil || !g.view.mayReconfigure() {
		g.firstConf.due = time.Time{}
		return
	}

	wait := g.firstWaitLeftLocked(m)
	if wait <= 0 { // The nodes are not set up yet, or their waits are over. A scheduled write stays due.
		return
	}
	// The nodes' clocks may run slightly slower than this machine's clock.
	wait += wait/100 + time.Millisecond

	g.firstConf.due = time.Now().Add(wait)
	if g.firstConf.timer == nil {
		g.firstConf.timer = time.AfterFunc(wait, g.writeFirstConf)
	} else {
		g.firstConf.timer.Reset(wait)
	}
}

// firstWaitLeftLocked returns the time until the last restart wait ends. It returns 0 unless every node
// is set up for this client's node count, and its clock is known.
func (g *Group) firstWaitLeftLocked(m *Members) (longest time.Duration) {
	for _, n := range m.Voters {
		info := g.view.observed[n.Index].info
		nodeClock := n.Clock(clock.Now())
		if info.Settings.Nodes != g.cfg.Settings.Nodes || nodeClock == 0 {
			return 0
		}
		if info.RestartWait() > 0 {
			// nodeClock is an estimate, so an extra round trip keeps the write from arriving during the wait.
			longest = max(longest, info.Ready.Sub(time.UnixMicro(nodeClock))+n.RTT())
		}
	}
	return longest
}

// writeFirstConf is the timer's callback. A health check rereads each node's info, and stores whatever the
// node lacks, which now includes the configuration.
func (g *Group) writeFirstConf() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.firstConf.due.IsZero() && !g.view.closed {
		g.background.Go(func() { g.Check(g.open) })
	}
}

// awaitFirstConf writes the first configuration before the group is closed, if it is due within the
// timeout.
func (g *Group) awaitFirstConf(ctx context.Context) {
	g.mu.Lock()
	due := g.firstConf.due
	g.firstConf.due = time.Time{}
	if g.firstConf.timer != nil {
		g.firstConf.timer.Stop()
	}
	g.mu.Unlock()

	wait := time.Until(due)
	if due.IsZero() || wait >= g.cfg.Timeout {
		return
	}
	timing.Sleep(ctx, wait)

	ctx, cancel := context.WithTimeout(ctx, g.cfg.Timeout)
	defer cancel()
	g.Check(ctx)
}
