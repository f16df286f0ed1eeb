package schema

import (
	"context"
	"math"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file runs scripts on a server directly, for operators. They bypass the queue of a node.

// ReadReports returns the heartbeat reports stored under prefix on client's server. It does not
// modify anything.
func ReadReports(ctx context.Context, client redis.Scripter, prefix string) (string, error) {
	// The arguments are a process ID, its TTL and its report. With an empty ID, the script only reads.
	reply, err := client.Eval(ctx, HeartbeatSource, []string{MembersKey(prefix)}, "", 0, "").StringSlice()
	if err != nil || len(reply) == 0 {
		return "", err
	}
	return reply[0], nil
}

// DeleteValues deletes each key that still holds the given value, on a server that need not be a
// node. It fails if the server's meta key no longer matches info, or if the Redis user lacks write
// access to any of the keys. An empty value deletes nothing, and only tests that permission.
func DeleteValues(ctx context.Context, client redis.Scripter, info Info, values map[string]protocol.Value) error {
	const noDeadline int64 = math.MaxInt64
	keys := []string{MetaKey}
	args := []any{info.Meta, noDeadline}
	for key, value := range values {
		keys = append(keys, key)
		args = append(args, string(value), "", 0, "") // from, to, ttl and tombstone; see lua/repair.lua
	}

	reply, err := client.Eval(ctx, RepairSource, keys, args...).Slice()
	metaHasChanged := len(reply) == 1 && reply[0] == "meta"
	if metaHasChanged {
		return &nodeerr.Error{Text: "the node's settings changed during the operation: try again"}
	}
	return err
}
