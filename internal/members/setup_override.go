package members

import (
	"cmp"
	"context"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// OverrideFirstClient replaces the settings that a client stored on new nodes because it tried to lock
// before [Group.Init] was called. The group must have been opened with those stored settings. A zero
// MaxTTL or Replicas in want keeps its value.
//
// It only lowers the longest MaxTTL and raises Replicas, which that client then follows. It does not end
// the restart wait, and raising Replicas may start a new one (R13). It does nothing if Init would refuse a
// node, if want has another Deployment, or if any node has a configuration, shows signs of use, or has fewer
// replicas online than Replicas. It also ignores failed writes. The caller must therefore read the settings
// again.
func (g *Group) OverrideFirstClient(ctx context.Context, want schema.Settings, setup Setup) {
	m, all := g.Peek(ctx)
	next := m.stored
	next.MaxTTL = cmp.Or(want.MaxTTL, next.MaxTTL)
	next.Replicas = cmp.Or(want.Replicas, next.Replicas)

	// Each node is compared, because an interrupted call may have changed only some of them.
	isOutdated := func(h Health) bool { return hasSettings(h) && h.Info.Settings != next }
	clientFollows := next.MaxTTL <= m.stored.MaxTTL && next.Replicas >= m.stored.Replicas
	if !slices.ContainsFunc(all, isOutdated) || !clientFollows || want.Deployment != next.Deployment {
		return
	}

	mustStay := func(h Health) bool {
		return h.Info.Conf != nil || h.Info.Online < next.Replicas || checkForInit(ctx, h, next.Replicas, setup) != nil
	}
	if slices.ContainsFunc(all, mustStay) {
		return
	}
	if why, _ := m.whyWait(ctx, m.stored.MaxTTL); why != "" {
		return
	}

	infos := m.infosOf(all)
	m.each(func(i int, client *redis.Client) error {
		info := infos[i]
		if info.IsEmpty() { // There is nothing to replace, and Init will set the node up.
			return nil
		}
		// If the node has granted a lock by now, its restart waits must keep covering that lock (R6).
		return info.write(ctx, client, next, info.Durable, info.RestartWait(), schema.FencesKey)
	})
}

// infosOf returns the infos in all, by node index.
func (m *Members) infosOf(all []Health) []Info {
	infos := make([]Info, len(m.Nodes))
	for _, h := range all {
		infos[h.Node.Index] = h.Info
	}
	return infos
}
