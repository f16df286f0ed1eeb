package members

import (
	"cmp"
	"crypto/rand"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file decides how new nodes become a deployment, before any of them has a configuration (R10).

// decisionWithoutConf bootstraps new nodes in two phases. Each node is first marked as
// bootstrapping, and votes only after a client has seen the same settings on all nodes. Clients
// that were given different numbers of nodes thus cannot both reach a majority.
func (c *census) decisionWithoutConf(i Info, needsSetup bool) (result decision) {
	switch {
	case needsSetup:
		result.excluded = newNodeError(c.layout, true)
		result.update = schema.Update{Settings: true, From: i.Nodes, Nodes: bootstrapValue(cmp.Or(i.ID, rand.Text()), c.settings.Nodes)}
	case i.isBootstrapping():
		result.excluded = newNodeError(c.layout, false)
		// The node is excluded either way, but this error tells the user how much of the wait is left.
		if wait := i.RestartWait(); wait > 0 {
			result.excluded = schema.WaitError(wait, false)
		}
		if c.answered != c.layout.Rule.Members() {
			result.excluded.Cause = ErrNeedsOthers
		}
		if c.agreed() { // The second phase: storing the bare ID removes the mark.
			result.update = schema.Update{From: i.Nodes, Nodes: i.ID}
		}
	}
	return result
}

// overridesBootstrap reports whether this client should overwrite the settings of an unconfigured
// node that clients with a different node count have started to bootstrap. model/setup.pml verifies
// that exactly one of the competing groups of clients succeeds.
//
// The larger node count wins, unless some node is already final for the smaller count (see
// [Info.isFinal]). A final node is never overwritten, so the clients with the larger count can no
// longer succeed, and the clients with the smaller count reclaim their nodes.
func (c *census) overridesBootstrap(i Info) bool {
	// The node count must be the only disagreement.
	same := c.settings
	same.Nodes = i.Settings.Nodes
	hasOnlySettings := i.Meta != "" && i.Conf == nil
	if !hasOnlySettings || i.Refuses(same) != nil {
		return false
	}

	if i.Settings.Nodes < c.settings.Nodes {
		return !i.isFinal()
	}

	finalForUs := func(o observedState) bool { return o.info.Settings.Nodes == c.settings.Nodes && o.info.isFinal() }
	bootstrapsForMore := i.Settings.Nodes > c.settings.Nodes && i.isBootstrapping()
	return bootstrapsForMore && slices.ContainsFunc(c.observed, finalForUs)
}

// firstConfDelay is the maximum time between the end of a new node's restart wait and the write of
// its first configuration, provided that a client with all the addresses is running.
const firstConfDelay = 5 * node.InfoInterval

// mayGetConfSoon reports whether a node that was set up for a different number of nodes may be about
// to receive a configuration. This client would follow that configuration, so calls wait instead of
// failing permanently.
func (c *census) mayGetConfSoon(i Info) bool {
	justReady := time.UnixMicro(i.Clock).Before(i.Ready.Add(firstConfDelay))
	return justReady || slices.ContainsFunc(c.observed, func(o observedState) bool { return o.info.isBootstrapping() })
}

// firstConfiguration returns the first configuration for nodes that have none. It returns nil until
// every node has an ID and every address is known to route to a single server.
//
// Unless the caller knows that all nodes are new, it also returns nil while any node is in its
// restart wait. Such a node may have lost its data and belong to a deployment that this client has
// not discovered yet. The wait gives that deployment's clients time to restore their configuration.
func firstConfiguration(observed []observedState, allNew bool) *Configuration {
	conf := &Configuration{Number: 1}
	var settings schema.Settings
	for _, o := range observed {
		identified := o.info.ID != "" && o.isSingleServer()
		mayHaveLostConf := !allNew && o.info.RestartWait() > 0
		if !identified || mayHaveLostConf {
			return nil
		}

		conf.Nodes = append(conf.Nodes, Member{ID: o.info.ID, Addrs: []string{o.addr}})
		settings.Deployment = o.info.Settings.Deployment
		settings.MaxTTL = max(settings.MaxTTL, o.info.Settings.MaxTTL)
		settings.Replicas = max(settings.Replicas, o.info.Settings.Replicas)
	}

	if settings.Replicas > 0 { // This setting must be restored to a node that loses its data.
		conf.Settings = []schema.Settings{settings}
	}
	slices.SortFunc(conf.Nodes, func(a, b Member) int { return strings.Compare(a.ID, b.ID) })
	return conf
}
