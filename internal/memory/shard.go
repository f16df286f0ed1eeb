package memory

import (
	"slices"
	"strings"

	"github.com/alicebob/miniredis/v2/server"
)

// FailShard makes the node behave like a sharding proxy with one failed shard, until heal is called. It
// answers every command for a key that starts with prefix with the given error.
func (n *Node) FailShard(prefix, reply string) (heal func()) {
	n.failedShard.Store(&failedShard{prefix, reply})
	return func() { n.failedShard.Store(nil) }
}

type failedShard struct{ prefix, reply string }

func (s *failedShard) stores(key string) bool { return strings.HasPrefix(key, s.prefix) }

// refuseIfShardFailed rejects a command for the failed shard. It reports whether it did.
func (n *Node) refuseIfShardFailed(c *server.Peer, args []string) bool {
	shard := n.failedShard.Load()
	if shard == nil || !slices.ContainsFunc(args, shard.stores) {
		return false
	}

	c.WriteError(shard.reply)
	return true
}
