package members

import (
	"context"
	"fmt"
	"time"

	"github.com/redis/go-redis/v9"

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

	isStored := h.Info.Settings.Replicas >= replicas
	if !isStored {
		want = min(h.Info.Online, replicas)
	}

	have, err := awaitReplicas(ctx, h.Node.Client(), want)
	switch {
	case err != nil:
		return nodeerr.Explain(err, h.Node.Timeout())
	case have >= want:
		return nil
	case isStored:
		return schema.UnconfirmedError(have, h.Info.Syncing, replicas)
	}
	return &nodeerr.Error{
		Code: nodeerr.Unconfirmed,
		Text: fmt.Sprintf("only %d of %d replicas confirmed a write: check replication; "+
			"if this is a managed Redis with replication turned off, use --replicas 0 or IgnoreReplicas", have, want),
	}
}

// awaitSettingsOnReplicas waits until each node's online replicas, up to Replicas of them, have the settings.
// Confirmation by half of them is not enough, because a replica promoted without the settings looks like a new
// server, and clients would set it up without Replicas (A7).
func (m *Members) awaitSettingsOnReplicas(ctx context.Context) []error {
	return m.each(func(_ int, client *redis.Client) error {
		info, err := ReadInfo(ctx, client, m.stored, schema.Update{})
		if err != nil {
			return err
		}

		want := min(info.Online, m.stored.Replicas)
		have, err := awaitReplicas(ctx, client, want)
		if err != nil || have >= want {
			return err
		}
		return &nodeerr.Error{
			Code: nodeerr.Unconfirmed,
			Text: fmt.Sprintf("only %d of %d replicas confirmed the settings: check replication, then run init again", have, want),
		}
	})
}

// replicaWait is how long Init waits for replicas. Redis may not start streaming to a new replica until a second
// after it comes online.
const replicaWait = 5 * time.Second

// awaitReplicas waits until want replicas have caught up with their master, and returns how many have.
func awaitReplicas(ctx context.Context, client *redis.Client, want int) (have int, err error) {
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		have, err = schema.Replicated(ctx, client, want)
		if err != nil || have >= want || time.Since(began) > replicaWait {
			return have, err
		}
	}
}
