package members

import (
	"context"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// leftover is a ticket or a finished job that one node still has.
type leftover struct {
	node  int
	key   string
	value protocol.Value
}

// sweep deletes leftovers. They do no harm on a minority, but that may become a majority. A ticket
// that is just being made looks the same. So sweep looks twice, and between the looks, every
// request that was under way has met its deadline (R4).
func (c *copier) sweep(ctx context.Context, keys []string) {
	first := c.leftovers(ctx, keys)
	if len(first) == 0 {
		return
	}
	select {
	case <-time.After(2 * c.Voters[0].Timeout()):
	case <-ctx.Done():
		return
	}
	gone := make([][]Stored, len(c.Nodes))
	for l := range c.leftovers(ctx, keys) {
		if first[l] {
			gone[l.node] = append(gone[l.node], Stored{Key: l.key, Value: l.value})
		}
	}
	c.store(ctx, gone)
}

// leftovers returns the tickets and finished jobs under keys that cannot be the lock: no majority
// can have or have had one, or a majority has another one.
func (c *copier) leftovers(ctx context.Context, keys []string) map[leftover]bool {
	all := make(map[leftover]bool)
	for part := range slices.Chunk(keys, copyKeys) {
		for _, stored := range c.read(ctx, part) {
			none := !c.Present().Won(stored.nodes(c.lasts) | c.Unknown | c.forgetful)
			lock := c.lockOf(stored)
			decided := c.lasts(lock.Stored) && c.Present().Won(stored.nodes(lock.same))
			for i, s := range stored {
				// A holder may still rely on a short one, which was freed by force.
				ended := (s.Value.Ticket() || s.Value.Over()) && s.Left > c.RestartWait()
				if ended && (none || decided && !lock.same(s)) {
					all[leftover{i, s.Key, s.Value}] = true
				}
			}
		}
	}
	return all
}
