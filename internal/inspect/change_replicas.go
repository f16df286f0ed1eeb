package inspect

import (
	"context"
	"errors"
	"fmt"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/quorum"
	"github.com/redis/go-redis/v9"
)

// This file contains the steps of a configuration change that involve the Replicas setting (R12).

// checkConfirmers returns an error if the server could not confirm its writes with the given setting.
func checkConfirmers(ctx context.Context, client *redis.Client, info members.Info, replicas int) error {
	if info.Online < schema.Confirmers(replicas) && info.Syncing > 0 {
		return schema.UnconfirmedError(info.Online, info.Syncing, replicas)
	}
	if info.Online < schema.Confirmers(replicas) {
		return fmt.Errorf("too few replicas are connected (%d, but Replicas %d requires %d): start more, or pass --replicas %[1]d",
			info.Online, replicas, schema.Confirmers(replicas))
	}
	return members.CheckWait(ctx, client, replicas)
}

// confirmWrites returns an error unless a majority of a node's servers has received all its writes so far.
func confirmWrites(ctx context.Context, n *node.Node) error {
	replicas := n.VotingStatus().Replicas
	have, err := schema.Replicated(ctx, n.Client(), schema.Confirmers(replicas))
	if err == nil && have < schema.Confirmers(replicas) {
		return schema.UnconfirmedError(have, n.VotingStatus().Syncing, replicas)
	}
	return err
}

// checkAllReplicas returns an error if a change could not complete because too many of the current
// nodes are missing a replica. See [operator.awaitReplicas]. A node that is not in next keeps its setting.
func (o *operator) checkAllReplicas(ctx context.Context, m *members.Members, next []members.Member) error {
	if m.Settings().Replicas == 0 && o.settingsAfter(m).Replicas == 0 {
		return nil
	}

	m, all := o.group.Check(ctx)
	var short quorum.Set
	var failed []error
	for _, h := range all {
		want := m.Settings().Replicas
		if has(next, m.ID(h.Node.Index)) {
			want = o.settingsAfter(m).Replicas
		}
		if h.Info.Answered() && h.Info.Online < want {
			short = short.With(h.Node.Index)
			failed = append(failed, missingReplicasError(h, want))
		}
	}

	if m.Rule.Won(^short) {
		return nil
	}
	return errors.Join(failed...)
}

func missingReplicasError(h members.Health, want int) error {
	do := advice.RestoreReplicas.With(h.Info.Online)
	if h.Info.Online+h.Info.Syncing >= want {
		do = advice.WaitForSync
	}
	return fmt.Errorf("%s: a change must reach every replica, but the node has only %d of %d: %v", h.Addr, h.Info.Online, want, do)
}

// awaitReplicas returns a reason to wait until the joint configuration has reached all replicas on a
// majority of both the old and the new nodes. Confirmation by half of the replicas is not enough, because
// any replica can be promoted, and a restart wait does not bring it up to date. It would grant locks
// under the old configuration, either in parallel with the new nodes or without confirmation.
func (o *operator) awaitReplicas(ctx context.Context, m *members.Members, all []members.Health) waitReason {
	if !m.Changing() || max(m.Stored().Replicas, m.Settings().Replicas) == 0 {
		return waitReason{}
	}

	w := waitReason{text: "waiting for the change to reach all replicas, which must be up and in sync"}
	var short quorum.Set
	for _, h := range all {
		want := h.Info.Settings.Replicas
		if !h.Info.Conf.Same(m.Conf) {
			short = short.With(h.Node.Index)
			w.detail += "; " + h.Addr + ": has not stored the change"
		} else if have, _ := schema.Replicated(ctx, h.Node.Client(), want); have < want {
			short = short.With(h.Node.Index)
			w.detail += fmt.Sprintf("; %s: confirmed by %d of %d replicas", h.Addr, have, want)
		}
	}

	if m.Rule.Won(^short) {
		return waitReason{}
	}
	return w
}

// checkReplicas returns an error if raising the setting would stop one of the current nodes from
// granting locks. If the operator specified a new list of nodes, validateServer checks those instead.
func (o *operator) checkReplicas(ctx context.Context, m *members.Members) error {
	replicas := o.settingsAfter(m).Replicas
	if len(o.to) > 0 || replicas <= m.Settings().Replicas {
		return nil
	}

	_, all := o.group.Check(ctx)
	var failed []error
	for _, h := range all {
		if !h.Info.Answered() {
			continue
		}
		if err := checkConfirmers(ctx, h.Node.Client(), h.Info, replicas); err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", h.Addr, err))
		}
	}
	return errors.Join(failed...)
}

// leastReplicas returns the configuration's Replicas, or the lowest value that [operator.lowerReplicas]
// has set on a node.
func leastReplicas(m *members.Members, all []members.Health) int {
	least := m.Settings().Replicas
	for _, h := range m.Lowered(all) {
		least = min(least, h.Info.Settings.Replicas)
	}
	return least
}

// lowerReplicas lowers the setting before the change starts, on nodes that have too few replicas for
// the current value. Otherwise the operator could not acquire the lock for the change.
func (o *operator) lowerReplicas(ctx context.Context) error {
	m, all := o.group.Check(ctx)
	replicas := o.settingsAfter(m).Replicas
	for _, h := range all {
		if nodeerr.CodeOf(h.Err) != nodeerr.Unconfirmed || replicas >= h.Info.Settings.Replicas {
			continue
		}
		if err := m.LowerReplicas(ctx, h, replicas); err != nil {
			return fmt.Errorf("%s: %w", h.Addr, nodeerr.Explain(err, o.cfg.Timeout))
		}
	}
	return nil
}
