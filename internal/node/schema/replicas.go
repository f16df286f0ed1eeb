package schema

import (
	"context"
	"fmt"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// MaxReplicas is the largest Replicas setting.
const MaxReplicas = 16

// Confirmers returns how many replicas are needed to form a majority together with their master.
func Confirmers(replicas int) int { return (replicas + 1) / 2 }

// UnconfirmedError returns the error for a master with too few replicas for its Replicas setting.
// have is the number of replicas that confirm writes, and syncing is the number in a full sync.
func UnconfirmedError(have, syncing, replicas int) *nodeerr.Error {
	why := "the replicas are down, or this server is no longer their master"
	if syncing > 0 {
		why = fmt.Sprintf("a full sync is in progress for %d more", syncing)
	}
	return &nodeerr.Error{
		Code: nodeerr.Unconfirmed,
		Text: fmt.Sprintf("too few replicas confirm writes (have %d, need %d): %s", have, Confirmers(replicas), why),
	}
}

// Replicated returns how many replicas have received everything that client's master has written so
// far. It waits for want replicas, for up to half the client's timeout. It is meant for callers that bypass
// the node's queue, such as operators. If want is 0, it returns 0 without asking the server.
func Replicated(ctx context.Context, client *redis.Client, want int) (int, error) {
	if want == 0 {
		return 0, nil
	}

	// WAIT covers only what precedes the last write on its own connection, so the script makes a write that has
	// no net effect. The timeout is at least 1 ms, because 0 would block forever.
	pipe := client.Pipeline()
	pipe.Eval(ctx, TouchSource, nil)
	wait := redis.NewIntCmd(ctx, "WAIT", want, max(1, (client.Options().ReadTimeout/2).Milliseconds()))
	_ = pipe.Process(ctx, wait)

	_, err := pipe.Exec(ctx)
	return int(wait.Val()), err
}
