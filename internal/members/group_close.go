package members

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/quorumlock/quorumlock/quorum"
)

// This file closes a [Group].

// Close closes all nodes, as described for [node.Node.Close], and returns their errors by index.
// Once the keys have been released on a majority of working nodes, the remaining nodes get less
// time to acknowledge their releases.
func (g *Group) Close(ctx context.Context) (m *Members, errs []error) {
	g.awaitFirstConf(ctx)
	g.awaitTakeovers()
	observed := g.markClosed()
	g.endOpen()

	m = g.Members.Load()
	errs = make([]error, len(m.Nodes))
	released := majoritySignal{rule: m.Rule, reached: make(chan struct{})}
	for i, n := range m.Nodes {
		if observed[i].removed { // closeLeavingLocked has already started to close it.
			continue
		}
		g.background.Go(func() {
			// Check both before and after: closing a node can mark it as down, and its last probe can find
			// that it has recovered.
			wasAbsent := n.IsAbsent()
			errs[i] = n.Close(ctx, released.reached)
			stayedAbsent := wasAbsent && n.IsAbsent()
			if errs[i] == nil && !stayedAbsent { // The next holder cannot lock on an absent node.
				released.add(i)
			}
		})
	}

	g.background.Wait()
	return m, errs
}

// markClosed keeps the group's members from changing, and returns their last state.
func (g *Group) markClosed() []observedState {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.view.close()
	if g.idleTimer != nil {
		g.idleTimer.Stop()
	}
	return slices.Clone(g.view.observed)
}

// majoritySignal closes reached once a majority of the nodes has been added. It is safe for concurrent use.
type majoritySignal struct {
	rule    quorum.Rule
	nodes   atomic.Uint64 // a quorum.Set
	reached chan struct{}
}

func (s *majoritySignal) add(index int) {
	one := quorum.Set(0).With(index)
	before := quorum.Set(s.nodes.Or(uint64(one)))
	if !s.rule.Won(before) && s.rule.Won(before|one) {
		close(s.reached)
	}
}
