package members

import (
	"context"
	"errors"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file lets an operator accept that a master has replicas while Replicas is 0 (A7). Config.Replicas
// cannot distinguish a deliberate 0 from a forgotten setting, so that choice is recorded on the nodes.

// RecordIgnoredReplicas records on the nodes that Replicas is 0 on purpose, so that no client logs
// [ReplicasUnset]. It fails only if no node has stored the record.
func (g *Group) RecordIgnoredReplicas(ctx context.Context) error {
	m, _ := g.Check(ctx)
	errs := m.each(func(_ int, client *redis.Client) error {
		// In a cluster, only a script's keys are mapped to the node's keyspace.
		return client.Eval(ctx, "return redis.call('SET', KEYS[1], 1)", []string{schema.IgnoresReplicasKey}).Err()
	})
	if slices.ContainsFunc(m.Voters, func(n *node.Node) bool { return errs[n.Index] == nil }) {
		return nil
	}
	return errors.Join(errs...)
}
