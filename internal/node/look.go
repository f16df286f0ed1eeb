package node

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// Seen is what a node says about a key.
type Seen struct {
	Holder protocol.Value // empty: nobody has the key
	Name   string         // who the holder's process is; empty: unknown
	Left   time.Duration  // until the key expires; -1 ms: never; -2 ms: there is no key
	// Fence is that of the first holder of the last lease; later ones in its process have up to 127
	// more. 0: unknown.
	Fence   uint64
	Slots   int      // of the semaphore with the key's name, if it is in use
	Waiting int      // how many processes wait
	Waiters []string // the names of the first ones, as far as they are known
	Err     error    // the server's
}

// lookKeys is how many keys one call of the script has: a server answers nobody else for about a
// millisecond.
const lookKeys = 128

var lookScript = redis.NewScript(load("queue", "look"))

// Look asks the server behind client who has keys, and who waits for them.
func Look(ctx context.Context, client redis.Scripter, keys []string) ([]Seen, error) {
	all := make([]Seen, 0, len(keys))
	for part := range slices.Chunk(keys, lookKeys) {
		args := []any{"", ""}
		o := NewOwner("", part...)
		for i, key := range o.keys {
			args = append(args, key, o.fields[i])
		}
		reply, err := lookScript.Run(ctx, client, nil, args...).Slice()
		if err != nil {
			return nil, err
		}
		for _, result := range reply {
			all = append(all, parseSeen(result))
		}
	}
	return all, nil
}

func parseSeen(result any) (seen Seen) {
	fields, ok := result.([]any)
	if !ok || len(fields) < 6 {
		text, _ := result.(string)
		return Seen{Err: replied(text)}
	}
	var text [6]string
	for i := range text {
		text[i], _ = fields[i].(string)
	}
	left, _ := fields[0].(int64)
	waiting, _ := fields[5].(int64)
	counter, _ := strconv.ParseUint(text[3], 10, 64)
	seen = Seen{Holder: protocol.Value(text[1]), Name: protocol.ShownName(text[2]), Left: time.Duration(left) * time.Millisecond,
		Fence: counter * protocol.MaxHolders, Waiting: int(waiting)}
	seen.Slots, _ = strconv.Atoi(text[4])
	for _, field := range fields[6:] {
		if name, _ := field.(string); name != "" {
			seen.Waiters = append(seen.Waiters, protocol.ShownName(name))
		}
	}
	return seen
}

// Shown are the nodes that have told all their keys.
type Shown struct {
	quorum.Set
	Errs []error // why the others have not, by their indexes
}

// Locks returns the names of all keys on the nodes that may be locks and begin with prefix, sorted:
// those of callers, and slots of semaphores.
func (g *Group) Locks(ctx context.Context, prefix string) (names []string, shown Shown) {
	members := g.Members.Load()
	found := make([][]string, len(members.Nodes))
	shown.Errs = members.each(func(i int, client *redis.Client) error {
		for next, more := uint64(0), true; more; more = next != 0 {
			var keys []string
			var err error
			if keys, next, err = client.ScanType(ctx, next, "", 1000, "string").Result(); err != nil {
				return err
			}
			for _, key := range keys {
				if IsLock(key) && strings.HasPrefix(strings.TrimPrefix(key, slotPrefix+"{"), prefix) {
					found[i] = append(found[i], key)
				}
			}
		}
		return nil
	})
	for _, n := range members.Voters {
		if shown.Errs[n.Index] == nil {
			shown.Set = shown.With(n.Index)
		}
	}
	names = slices.Concat(found...)
	slices.Sort(names)
	return slices.Compact(names), shown
}
