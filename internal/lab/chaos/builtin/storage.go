package builtin

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/alicebob/miniredis/v2"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/redlock/fencing"
)

// This file implements the storage that the locks protect: counters on a separate Redis server.

// counter returns a counter's value. If there is an argument, it stores that first.
var counter = fencing.NewScript(`if ARGV[1] then
	redis.call('HSET', KEYS[1], 'value', ARGV[1])
	redis.call('HINCRBY', KEYS[1], 'writes', 1)
end
return redis.call('HGET', KEYS[1], 'value') or '0'`)

// fenced is the suffix of each counter's key. Workers of the first release also have counters without
// it, which do not check fencing tokens.
const fenced = " fenced"

// counterOf returns the key of the counter that a lease protects.
func counterOf(a history.Attempt) string { return fmt.Sprintf("%s/%d%s", a.Keys[0], a.Slot, fenced) }

// update reads a lease's counter, holds the lease, and writes the incremented value. Like most programs,
// it does not check whether it still holds the lock.
func (c *client) update(a history.Attempt, hold func()) {
	value, err := c.count(a)
	hold()
	if err == nil {
		_, _ = c.count(a, value+1)
	}
}

// read reads the counter at the start and the end of a reader's lease. If the storage accepts both
// reads, they must return the same value.
func (c *client) read(a history.Attempt, hold func()) {
	before, err := c.count(a)
	hold()
	if err != nil {
		return
	}
	after, err := c.count(a)
	if err != nil {
		return
	}
	c.note(a, "reads")
	if after != before {
		c.note(a, "changed")
	}
}

// count reads or writes a lease's counter. The storage rejects stale and missing fencing tokens.
func (c *client) count(a history.Attempt, write ...any) (int, error) {
	run := counter.Run
	if a.Shared {
		run = counter.Read
	}
	value, err := run(context.Background(), c.storage, a.Fence, []string{counterOf(a)}, write...).Int()
	if errors.Is(err, fencing.ErrStale) {
		c.note(a, "refused")
	}
	return value, err
}

// note counts an event in the hash of a lease's counter.
func (c *client) note(a history.Attempt, event string) {
	c.storage.HIncrBy(context.Background(), counterOf(a), event, 1)
}

// counters returns the final contents of the storage.
func counters(storage *miniredis.Miniredis) (all []history.Counter) {
	for _, key := range storage.Keys() {
		field := func(name string) int {
			n, _ := strconv.Atoi(storage.HGet(key, name))
			return n
		}
		name, known := strings.CutSuffix(key, fenced)
		if !known || field("writes")+field("reads") == 0 {
			continue
		}
		all = append(all, history.Counter{
			Key: name, Fenced: true,
			Writes: field("writes"), Lost: max(0, field("writes")-field("value")), Refused: field("refused"),
			Reads: field("reads"), Changed: field("changed"),
		})
	}
	return all
}
