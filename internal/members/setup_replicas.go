package members

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file checks for Init that the nodes' replicas confirm writes.

// checkReplicas returns an error if the node cannot grant locks with the given Replicas setting. What INFO lists is
// no proof: Redis Enterprise shows a replica even if there is none, and storing the setting would stop all locking.
func checkReplicas(ctx context.Context, h Health, replicas int) error {
	want := schema.Confirmers(replicas)
	if h.Info.Online < want {
		return schema.UnconfirmedError(h.Info.Online, h.Info.Syncing, replicas)
	}

	if h.Info.Conf != nil && h.Info.Settings.Replicas >= replicas { // The node is set up, so only what a lock needs matters.
		return awaitReplicas(ctx, h.Node, want, "check replication")
	}
	return awaitReplicas(ctx, h.Node, min(h.Info.Online, replicas),
		"check replication, or on a managed Redis with replication turned off, use --replicas 0 or IgnoreReplicas")
}

// awaitSettingsOnReplicas waits until each node's online replicas, up to Replicas of them, have the settings.
// Confirmation by half of them is not enough, because a replica promoted without the settings looks like a new
// server, and clients would set it up without Replicas (A7).
func (m *Members) awaitSettingsOnReplicas(ctx context.Context, all []Health) []error {
	return m.errorsOf(all, func(h Health) error {
		return awaitReplicas(ctx, h.Node, min(h.Info.Online, m.stored.Replicas), "check replication, then run init again")
	})
}

// replicaWait is how long Init waits for replicas. Redis may not start streaming to a new replica until a second
// after it comes online.
const replicaWait = 5 * time.Second

// awaitReplicas waits until want replicas have caught up with their master. If they don't, its error ends with advice.
func awaitReplicas(ctx context.Context, n *node.Node, want int, advice string) error {
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		have, err := schema.Replicated(ctx, n.Client(), want)
		switch {
		case err != nil:
			return nodeerr.Explain(err, n.Timeout())
		case have >= want:
			return nil
		case time.Since(began) > replicaWait:
			return &nodeerr.Error{Code: nodeerr.Unconfirmed, Text: fmt.Sprintf("only %d of %d replicas confirmed a write: %s", have, want, advice)}
		}
	}
}
