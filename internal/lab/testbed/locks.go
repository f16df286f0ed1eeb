package testbed

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/parallel"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// Lock is a key and one of its owners. A key that readers share has several.
type Lock struct{ Key, Owner string }

// readTimeout bounds a look at the locks, so that a hung node does not hold it up for long.
const readTimeout = 300 * time.Millisecond

// Locks returns the locks that a majority of the nodes stores, sorted by key. It bypasses the
// proxies. A node that does not answer counts as having none.
func (b *Bed) Locks(ctx context.Context) (held []Lock) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	votes := map[Lock]int{}
	for _, locks := range parallel.Map(b.nodes, func(n *Node) map[Lock]bool { return n.locks(ctx) }) {
		for lock := range locks {
			if votes[lock]++; votes[lock] == len(b.nodes)/2+1 {
				held = append(held, lock)
			}
		}
	}
	slices.SortFunc(held, func(a, b Lock) int { return cmp.Compare(a.Key, b.Key) })
	return held
}

func (n *Node) locks(ctx context.Context) map[Lock]bool {
	locks := map[Lock]bool{}
	_ = n.ask(ctx, "read locks of", func(client *redis.Client) error {
		pipe := client.Pipeline()
		writers, readers := map[string]*redis.StringCmd{}, map[string]*redis.StringSliceCmd{}
		for scan := client.Scan(ctx, 0, "", 1000).Iterator(); scan.Next(ctx); {
			key, own := strings.CutPrefix(scan.Val(), n.keyPrefix())
			if shared, isReaders := strings.CutPrefix(key, node.ReadersPrefix); own && isReaders {
				readers[shared] = pipe.ZRange(ctx, scan.Val(), 0, -1)
			} else if own && node.IsLock(key) {
				writers[key] = pipe.Get(ctx, scan.Val())
			}
		}
		_, err := pipe.Exec(ctx) // fails for keys that have just expired, or are not strings
		add := func(key, value string) {
			if value != protocol.AllReaders && protocol.Value(value).OwnerID() != "" {
				locks[Lock{node.NameOfKey(key), value}] = true
			}
		}
		for key, value := range writers {
			add(key, value.Val())
		}
		for key, values := range readers {
			for _, value := range values.Val() {
				add(key, value)
			}
		}
		return err
	})
	return locks
}

// FenceCounters returns how many fencing token counters the nodes have in total. On new nodes, the
// number grows with the first lock, however briefly it was held.
func (b *Bed) FenceCounters(ctx context.Context) (total int64) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	for _, n := range b.nodes {
		_ = n.ask(ctx, "count fences of", func(client *redis.Client) error {
			total += client.HLen(ctx, n.keyPrefix()+node.Prefix+"fences").Val()
			return nil
		})
	}
	return total
}
