package members

import (
	"context"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file reads what an operator needs to recognize a copy of a node (A3). Clients do not use it.

// Identity is what a server's data says about the node that it belongs to. A copy has the same Identity as
// its original.
type Identity struct {
	ID         string         // empty if the server is new or has lost its data
	Generation string         // see [Generations]; empty if the server has none
	Conf       *Configuration // nil if the server stores none
	Replicas   int            // the Replicas setting
}

// ReadIdentity reads the identity of the server that client connects to. Unlike [ReadInfo], it writes nothing.
func ReadIdentity(ctx context.Context, client *redis.Client) (Identity, error) {
	prefix := string(schema.KeyspaceOf(client.Options().Addr))
	values, err := client.MGet(ctx, prefix+schema.MetaKey, prefix+schema.NodesKey, prefix+schema.ServersKey).Result()
	if err != nil || len(values) != 3 {
		return Identity{}, err
	}

	var stored schema.Info // A missing key is nil, and leaves its field empty.
	stored.Meta, _ = values[0].(string)
	stored.Nodes, _ = values[1].(string)
	stored.Servers, _ = values[2].(string)
	stored.ID, _, _ = strings.Cut(stored.Nodes, " ")
	if stored.Meta == "" {
		return Identity{}, nil
	}

	info := parse(stored)
	meta, _ := schema.ParseMeta(info.Meta) // A value in another format leaves Replicas zero.
	return Identity{ID: info.ID, Generation: info.generation(), Conf: info.Conf, Replicas: meta.Settings.Replicas}, nil
}
