package chaos

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/alicebob/miniredis/v2"

	"github.com/quorumlock/quorumlock/internal/history"
	"github.com/quorumlock/quorumlock/redlock/fencing"
)

// This file is what the locks protect: counters in a Redis that is no node.

// counter returns a counter, after it has written it if there is an argument.
var counter = fencing.NewScript(`if ARGV[1] then
	redis.call('HSET', KEYS[1], 'value', ARGV[1])
	redis.call('HINCRBY', KEYS[1], 'writes', 1)
end
return redis.call('HGET', KEYS[1], 'value') or '0'`)

// fenced ends the name of each counter. Workers of the first version also have counters without
// it, which do not check fences.
const fenced = " fenced"

// update reads the counter of a lease, holds the lease, and writes the counter one higher. It does
// not look whether it still holds the lock, like most programs.
func (c *client) update(a history.Attempt, hold func()) {
	key := fmt.Sprintf("%s/%d", a.Keys[0], a.Slot)
	value, err := c.count(key, a.Fence)
	hold()
	if err == nil {
		_, _ = c.count(key, a.Fence, value+1)
	}
}

// count reads or writes the counter of a key, which refuses stale holders, and those without a
// fence.
func (c *client) count(key string, fence uint64, write ...any) (int, error) {
	ctx := context.Background()
	value, err := counter.Run(ctx, c.storage, fence, []string{key + fenced}, write...).Int()
	if errors.Is(err, fencing.ErrStale) {
		c.storage.HIncrBy(ctx, key+fenced, "refused", 1)
	}
	return value, err
}

// counters returns what the storage has in the end.
func counters(storage *miniredis.Miniredis) (all []history.Counter) {
	for _, key := range storage.Keys() {
		field := func(name string) int {
			n, _ := strconv.Atoi(storage.HGet(key, name))
			return n
		}
		name, known := strings.CutSuffix(key, fenced)
		if !known || field("writes") == 0 {
			continue
		}
		all = append(all, history.Counter{
			Key: name, Fenced: true,
			Writes: field("writes"), Lost: max(0, field("writes")-field("value")), Refused: field("refused"),
		})
	}
	return all
}
