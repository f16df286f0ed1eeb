package members

import (
	"cmp"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file adopts the newest configuration and its settings (R10).

// reconfigure adopts the newest configuration that any node has reported. It emits effects that open the nodes
// that this client does not know yet, and close former members. It returns the same layout if nothing has changed.
func (v *view) reconfigure(now clock.Instant, layout *Layout) *Layout {
	conf := v.newestConf(now, layout)
	if conf == nil || !v.mayReconfigure() {
		return layout
	}

	next := v.layoutFor(now, conf, layout)
	v.removeNonMembers()

	// A reused index can leave the rule and the IDs as they were. The published nodes must not change in place.
	hasOpened := slices.ContainsFunc(v.effects, func(e effect) bool { return e.kind == openNode })
	sameNodes := next.Rule == layout.Rule && !hasOpened && slices.Equal(next.ids, layout.ids)
	if conf == layout.Conf && sameNodes {
		return layout
	}
	return next
}

// newestConf returns the configuration that this client should follow, or nil if it knows of none.
func (v *view) newestConf(now clock.Instant, layout *Layout) *Configuration {
	if successor := v.successor(now, layout); successor != nil {
		return successor
	}

	conf := layout.Conf
	if v.proposed.number() > conf.number() {
		conf = v.proposed
	}
	for _, o := range v.observed {
		if o.info.Conf.number() <= conf.number() {
			continue
		}
		sameDeployment := layout.Conf.OtherDeployment(o.info) == nil
		if layout.Conf == nil {
			sameDeployment = v.isMeant(o.info.Conf)
		}
		if sameDeployment && v.servesClient(o.info) {
			conf = o.info.Conf
		}
	}
	return conf
}

// isMeant reports whether a client that has no configuration yet should adopt conf. One of its addresses
// may lead to another deployment for a moment, and that server may answer first. So conf must have more of the
// given addresses than other deployments have or could still get. An address that conf merely lists proves
// nothing, because two deployments may use the same host names.
func (v *view) isMeant(conf *Configuration) bool {
	var own, others, unknown int
	for i, o := range v.observed {
		switch {
		case conf.OtherDeployment(o.info) != nil:
			others++
		case o.info.Conf != nil:
			own++
		case !v.responded.Has(i):
			unknown++
		}
	}
	return own > others+unknown
}

// layoutFor returns the next layout, for conf. It opens the nodes that are missing.
func (v *view) layoutFor(now clock.Instant, conf *Configuration, layout *Layout) *Layout {
	// If conf has no settings, keep the MaxTTL that followSettings has learned from the nodes.
	own := v.settings
	own.MaxTTL = layout.stored.MaxTTL
	next := &Layout{Conf: conf, Number: conf.Number, MaxTTL: cmp.Or(conf.MaxTTL(), layout.MaxTTL), stored: conf.stored(own)}

	v.assign(conf)
	next.oldHalf = v.nodesOf(conf.Nodes)
	next.newHalf = v.nodesOf(conf.Next)
	next.Rule = quorum.Majorities(next.oldHalf, next.newHalf)

	for i := range v.observed {
		id := v.observed[i].memberID
		next.ids = append(next.ids, id)
		if id != layout.ID(i) { // The addresses that the node has skipped were wrong only for its former member.
			v.emit(useOwnAddr, i)
			if v.observed[i].hasFallenBack {
				v.observed[i].memberChangedAt = now.Mono()
			}
		}
	}
	return next
}

// nodesOf returns the nodes that are assigned to members.
func (v *view) nodesOf(members []Member) (nodes quorum.Set) {
	for i, o := range v.observed {
		if !o.removed && slices.ContainsFunc(members, func(member Member) bool { return member.ID == o.memberID }) {
			nodes = nodes.With(i)
		}
	}
	return nodes
}

// mayReconfigure reports whether the group's members may still change.
func (v *view) mayReconfigure() bool { return !v.closed && !v.plain }

// servesClient reports whether a server is fit to be a node, and accepts this client's settings.
func (v *view) servesClient(i Info) bool {
	return i.unfit() == nil && i.Refuses(v.settings) == nil
}

// successor returns the configuration of another deployment to which a majority of the nodes
// now belongs, or nil. This happens when all nodes were replaced by empty servers at the same
// addresses, and set up again, while this client was idle.
func (v *view) successor(now clock.Instant, layout *Layout) *Configuration {
	// A load balancer may route to several deployments, so the client stays with its own as long as any
	// of that deployment's nodes has replied within MaxTTL.
	if now.Sub(v.answeredAt) <= v.settings.MaxTTL {
		return nil
	}

	for i := range layout.voterIndexes {
		conf := v.observed[i].info.Conf
		var nodes quorum.Set
		for other := range layout.voterIndexes {
			info := v.observed[other].info
			inThatDeployment := layout.Conf.OtherDeployment(info) != nil && info.Conf.Same(conf)
			if inThatDeployment && info.Refuses(v.settings) == nil {
				nodes = nodes.With(other)
			}
		}
		if layout.Rule.Won(nodes) {
			return conf
		}
	}
	return nil
}

// followSettings returns layout updated with the MaxTTL and Replicas from its nodes' meta keys, if
// its configuration has no settings. If the nodes disagree, it picks the safe value for each purpose:
// the shortest MaxTTL for leases, the longest MaxTTL for restart waits, and the largest Replicas for
// new nodes.
func (v *view) followSettings(layout *Layout) *Layout {
	confHasSettings := layout.Conf != nil && len(layout.Conf.Settings) > 0
	if v.plain || confHasSettings {
		return layout
	}

	var all []time.Duration
	// Replicas is never lowered here, because it is unsafe to set up an empty node with too few replicas (A7).
	replicas := layout.stored.Replicas
	for index := range layout.voterIndexes {
		i := v.observed[index].info
		upToDate := i.Meta != "" && i.Conf.Same(layout.Conf)
		if upToDate && v.servesClient(i) {
			all = append(all, i.Settings.MaxTTL)
			replicas = max(replicas, i.Settings.Replicas)
		}
	}
	if all == nil {
		return layout
	}

	sameMaxTTL := slices.Min(all) == layout.MaxTTL && slices.Max(all) == layout.stored.MaxTTL
	if sameMaxTTL && replicas == layout.stored.Replicas {
		return layout
	}

	next := *layout
	next.MaxTTL = slices.Min(all)
	next.stored.MaxTTL = slices.Max(all)
	next.stored.Replicas = replicas
	return &next
}
