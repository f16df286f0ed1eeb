package members

import (
	"cmp"
	"context"
	_ "embed" // for the script
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file copies what nobody extends: the keys of tickets, and of jobs that run once. A lease
// comes back to a node when it is extended. These keys would be lost as one node after the other
// misses them, loses its data, or is replaced.

// copyKeys is how many keys one call of the script has.
const copyKeys = 128

// limitPrefix begins the names of keys that have the limit of a semaphore.
const limitPrefix = node.Prefix + "slots:"

//go:embed lua/copy.lua
var copySource string

var copyScript = redis.NewScript(copySource)

// Stored is what one node has under a key.
type Stored struct {
	Key   string
	Value protocol.Value
	Left  time.Duration // until the key expires; negative if there is none, or it never does
}

// ReadKeys returns what the server behind client has under keys. It fails unless the Redis user
// may write all of them.
func ReadKeys(ctx context.Context, client redis.Scripter, keys []string) ([]Stored, error) {
	return runCopy(ctx, client, keys, nil)
}

// putKeys stores each value, if its key is free. A value without time is deleted, if it is there.
// It fails if the server has a newer list of nodes than the one with that number.
func putKeys(ctx context.Context, client redis.Scripter, list int64, all []Stored) error {
	var keys []string
	var args []any
	for _, s := range all {
		keys = append(keys, s.Key)
		args = append(args, string(s.Value), s.Left.Milliseconds())
	}
	_, err := runCopy(ctx, client, keys, append(args, list))
	return err
}

func runCopy(ctx context.Context, client redis.Scripter, keys []string, args []any) ([]Stored, error) {
	reply, err := copyScript.Run(ctx, client, keys, args...).Slice()
	if err != nil {
		return nil, err
	}
	if len(reply) != 2*len(keys) {
		return nil, fmt.Errorf("unexpected reply to a script: %d values", len(reply))
	}
	all := make([]Stored, len(keys))
	for i, key := range keys {
		value, _ := reply[2*i].(string)
		ms, _ := reply[2*i+1].(int64)
		all[i] = Stored{Key: key, Value: protocol.Value(value), Left: time.Duration(ms) * time.Millisecond}
	}
	return all, nil
}

// Copied is the result of [Members.Copy].
type Copied struct {
	Given int    // how many keys some node has got
	Weak  string // a key that too few of the remaining nodes have; empty: there is none
	Err   error  // why a node has not shown or taken the keys; nil if all have

	Unknown quorum.Set // these nodes
}

// Copy gives the locks under keys to all remaining nodes that lack them, if a majority of the
// present nodes has them, or may have forgotten them and no other node lacks them. If lastChance is
// true, nodes that do not answer count as having them: they are about to be replaced. A key too
// many is safer than a key too few.
//
// Before that, Copy deletes what is left of tickets and jobs whose end a node has missed.
func (m *Members) Copy(ctx context.Context, keys []string, lastChance bool) Copied {
	c := &copier{Members: m, clients: make([]*redis.Client, len(m.Nodes)), lastChance: lastChance}
	for _, n := range m.Voters {
		c.clients[n.Index] = node.Connect(ctx, n.Client().Options(), n.Timeout())
		defer c.clients[n.Index].Close()
		if n.Standing().Forgetful {
			c.forgetful = c.forgetful.With(n.Index)
		}
	}
	c.sweep(ctx, keys)
	beside := make(map[string]bool) // what belongs to these locks
	for part := range slices.Chunk(keys, copyKeys) {
		for _, s := range c.copyAll(ctx, part) {
			if strings.HasPrefix(s.Key, node.SlotPrefix) {
				beside[limitPrefix+s.Key[:strings.LastIndexByte(s.Key, '/')+1]] = true
			}
			if process := s.Value.Process(); process != "" {
				beside[node.Prefix+"name:"+process] = true
			}
		}
	}
	result := c.Copied
	for part := range slices.Chunk(slices.Sorted(maps.Keys(beside)), copyKeys) {
		c.copyAll(ctx, part)
	}
	return result
}

// copier is one call of [Members.Copy].
type copier struct {
	*Members
	Copied
	clients    []*redis.Client // by node; its own, so that a long copy delays nothing else
	lastChance bool
	forgetful  quorum.Set // nodes in their restart wait: that one lacks a key does not show its end
}

// counts reports whether a lock is to be copied.
func (c *copier) counts(l found) bool {
	if l.nodes == 0 {
		return false
	}
	have := l.nodes
	if c.lastChance {
		have |= c.Unknown
	}
	witnesses := c.Present().Members() &^ (c.forgetful | c.Unknown)
	if c.lasts(l.Stored) && witnesses != 0 && witnesses&^l.nodes == 0 && c.Present().Won(c.forgetful) {
		return true
	}
	return c.Present().Won(have)
}

// copyAll is Copy for as many keys as one call of the script takes. It returns the locks that it
// has copied. Others who try to get a key may have it on a node for a moment, so it tries several
// times.
func (c *copier) copyAll(ctx context.Context, keys []string) (copied []Stored) {
	const tries, pause = 5, 20 * time.Millisecond
	copied, blocked := c.copyOnce(ctx, keys)
	for try := 1; try < tries && blocked != nil; try++ {
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
		_, blocked = c.copyOnce(ctx, slices.Sorted(maps.Keys(blocked)))
	}
	for key, nodes := range blocked {
		c.Err = cmp.Or(c.Err, fmt.Errorf("another owner has %q on some nodes", key))
		if !c.remaining().Won(nodes) {
			c.Weak = key
		}
	}
	return copied
}

// copyOnce is one try of copyAll. blocked has the keys that a node has not taken, and the nodes
// that have their locks.
func (c *copier) copyOnce(ctx context.Context, keys []string) (copied []Stored, blocked map[string]quorum.Set) {
	remaining := c.remaining()
	gets := make([][]Stored, len(c.Nodes)) // by node
	var copiedKeys []string
	for _, stored := range c.read(ctx, keys) {
		l := c.lockOf(stored)
		lacking := remaining.Members() &^ l.nodes
		// A key that is over within a restart wait needs no more than a majority.
		enough := lacking == 0 || remaining.Won(l.nodes) && l.Left <= c.RestartWait()
		if c.counts(l) && !enough {
			copied = append(copied, l.Stored)
			copiedKeys = append(copiedKeys, l.Key)
			lacking.Each(func(i int) { gets[i] = append(gets[i], l.Stored) })
		}
	}
	if copied == nil {
		return nil, nil
	}
	c.store(ctx, gets)

	gone := make([][]Stored, len(c.Nodes))
	for k, stored := range c.read(ctx, copiedKeys) {
		s := copied[k]
		got := quorum.Set(0)
		for i := range gets {
			if slices.Contains(gets[i], s) {
				got = got.With(i)
			}
		}
		with := c.nodesWith(stored, s) | c.Unknown
		switch l := c.lockOf(stored); {
		case !c.Present().Won(with) || with&^got == 0: // released meanwhile
			got.Each(func(i int) { gone[i] = append(gone[i], Stored{Key: s.Key, Value: s.Value}) })
		case got&^(l.nodes|c.Unknown) != 0, !remaining.Won(l.nodes):
			if blocked == nil {
				blocked = make(map[string]quorum.Set)
			}
			blocked[s.Key] = l.nodes
		case l.nodes&got != 0:
			c.Given++
		}
	}
	c.store(ctx, gone)
	return copied, blocked
}

// onNodes is what each node has under one key, by its index.
type onNodes []Stored

// nodes returns those whose value matches.
func (all onNodes) nodes(matches func(Stored) bool) (nodes quorum.Set) {
	for i, s := range all {
		if matches(s) {
			nodes = nodes.With(i)
		}
	}
	return nodes
}

func (s Stored) same(other Stored) bool { return s.Value == other.Value }

// lasts reports whether a value is a lock that outlasts a lease.
func (c *copier) lasts(s Stored) bool {
	return s.Left > 0 && (s.Value.Ticket() || s.Value.Over() || s.Value.FollowsList() && !s.Value.Reader() && s.Left > c.stored.MaxTTL)
}

// nodesWith returns the nodes that have the lock s. A node may have missed that a job has ended, or
// that a ticket was replaced by the next one. So all values that outlast a lease are one lock.
func (c *copier) nodesWith(stored onNodes, s Stored) quorum.Set {
	if c.lasts(s) {
		return stored.nodes(s.same) | stored.nodes(c.lasts)
	}
	return stored.nodes(s.same)
}

// found is a lock, and the nodes that have it.
type found struct {
	Stored
	nodes quorum.Set // 0: there is no lock
}

// lockOf returns the lock that most of the present nodes have under one key. Of several values, it
// has the most frequent one, and then the one that stays longest.
func (c *copier) lockOf(stored onNodes) (best found) {
	count := func(nodes quorum.Set) int { return (nodes & c.Present().Members()).Len() }
	for _, s := range stored {
		beside := strings.HasPrefix(s.Key, node.Prefix) && !strings.HasPrefix(s.Key, node.SlotPrefix)
		// Readers have no tickets: those that are alive bring their own entries.
		if s.Left <= 0 || !s.Value.Ours() && !beside || s.Value.Reader() {
			continue
		}
		l := found{s, c.nodesWith(stored, s)}
		order := cmp.Or(
			cmp.Compare(count(l.nodes), count(best.nodes)),
			cmp.Compare(count(stored.nodes(l.same)), count(stored.nodes(best.same))),
			cmp.Compare(l.Left, best.Left),
		)
		if order > 0 {
			best = l
		}
	}
	return best
}

// read returns what the nodes have under each key.
func (c *copier) read(ctx context.Context, keys []string) []onNodes {
	all := make([]onNodes, len(keys))
	for k := range all {
		all[k] = make(onNodes, len(c.Nodes))
	}
	c.eachWithAVote(func(i int, client *redis.Client) error {
		stored, err := ReadKeys(ctx, client, keys)
		for k, s := range stored {
			all[k][i] = s
		}
		return err
	})
	return all
}

// store gives each node its values, as [putKeys] does.
func (c *copier) store(ctx context.Context, byNode [][]Stored) {
	c.eachWithAVote(func(i int, client *redis.Client) error {
		for part := range slices.Chunk(byNode[i], copyKeys) {
			if err := putKeys(ctx, client, c.Number, part); err != nil {
				return err
			}
		}
		return nil
	})
}

// eachWithAVote calls do for all members at once, except those that do not count for this client
// or have failed before. It notes which nodes fail.
func (c *copier) eachWithAVote(do func(i int, client *redis.Client) error) {
	errs := c.each(func(i int, _ *redis.Client) error {
		if why := c.Nodes[i].Standing().Excluded; why != nil {
			return why
		}
		if c.Unknown.Has(i) { // it would cost a timeout for each part of the keys
			return nil
		}
		return do(i, c.clients[i])
	})
	for _, n := range c.Voters {
		if why := errs[n.Index]; why != nil {
			c.Unknown = c.Unknown.With(n.Index)
			c.Err = fmt.Errorf("%s: %w", n.Addr(), why)
		}
	}
}
