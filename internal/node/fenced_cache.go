package node

import (
	"context"

	"github.com/redis/go-redis/v9"
)

// This file finds out which scripts a server has, without spending a round trip on it.
//
// A process that guesses wrong either sends up to 100 KB of sources that the server already has, or needs a second
// round trip for its first grant. On a distant node, that can outlast a short TTL or the caller's deadline.

// withCacheCheck returns the client with which to read the info. Before the first connection, that is a
// [cacheChecker]. Later connections usually follow a restart; see [transport.prepareConnection].
func (t *transport) withCacheCheck(client redis.Cmdable) redis.Cmdable {
	if t.dials.Load() > 0 {
		return client
	}
	return cacheChecker{client, t.loaded}
}

// cacheChecker is a client that sends SCRIPT EXISTS in the same pipeline as an EVALSHA.
type cacheChecker struct {
	redis.Cmdable
	loaded map[*script]bool // receives the result
}

// EvalSha implements [redis.Scripter]. If the server refuses SCRIPT EXISTS, it leaves c.loaded unchanged.
func (c cacheChecker) EvalSha(ctx context.Context, hash string, keys []string, args ...any) *redis.Cmd {
	query := []any{"SCRIPT", "EXISTS"}
	for _, s := range scripts {
		query = append(query, s.hash)
	}

	pipe := c.Pipeline()
	cmd := pipe.EvalSha(ctx, hash, keys, args...)
	exists := pipe.Do(ctx, query...)
	_, err := pipe.Exec(ctx)

	wasSent := cmd.Val() != nil || cmd.Err() != nil
	if !wasSent { // The connection could not be opened.
		cmd.SetErr(err)
	}
	if found, _ := exists.BoolSlice(); len(found) == len(scripts) {
		for i, s := range scripts {
			c.loaded[s] = found[i]
		}
	}
	return cmd
}
