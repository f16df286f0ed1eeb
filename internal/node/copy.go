package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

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
const limitPrefix = Prefix + "slots:"

var copyScript = redis.NewScript(load("copy"))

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
func putKeys(ctx context.Context, client redis.Scripter, all []Stored) error {
	var keys []string
	var args []any
	for _, s := range all {
		keys = append(keys, s.Key)
		args = append(args, string(s.Value), s.Left.Milliseconds())
	}
	_, err := runCopy(ctx, client, keys, args)
	return err
}

func runCopy(ctx context.Context, client redis.Scripter, keys []string, args []any) ([]Stored, error) {
	reply, err := copyScript.Run(ctx, client, keys, args...).Slice()
	if err != nil {
		return nil, err
	}
	if len(reply) != 2*len(keys) {
		return nil, unexpected(reply)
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
// present nodes has them. If lastChance is true, nodes that do not answer count as having them:
// they are about to be replaced, and a key too many is safer than a key too few.
//
// Before that, Copy deletes what is left of tickets and jobs whose end a node has missed.
func (m *Members) Copy(ctx context.Context, keys []string, lastChance bool) Copied {
	var result Copied
	m.sweep(ctx, keys, &result)
	beside := make(map[string]bool) // what belongs to these locks
	for part := range slices.Chunk(keys, copyKeys) {
		for _, s := range m.copySome(ctx, part, lastChance, &result) {
			if strings.HasPrefix(s.Key, slotPrefix) {
				beside[limitPrefix+s.Key[:strings.LastIndexByte(s.Key, '/')+1]] = true
			}
			if process := s.Value.Process(); process != "" {
				beside[Prefix+"name:"+process] = true
			}
		}
	}
	for part := range slices.Chunk(slices.Sorted(maps.Keys(beside)), copyKeys) {
		m.copySome(ctx, part, lastChance, &Copied{})
	}
	return result
}

// copySome is Copy for as many keys as one call of the script takes. It returns the locks that it
// has copied.
func (m *Members) copySome(ctx context.Context, keys []string, lastChance bool, result *Copied) (copied []Stored) {
	remaining := m.remaining()
	counts := func(l found) bool { // a majority has it
		if lastChance {
			return l.nodes != 0 && m.Present().Won(l.nodes|result.Unknown)
		}
		return m.Present().Won(l.nodes)
	}
	gets := make([][]Stored, len(m.Nodes)) // by node
	var copiedKeys []string
	for _, stored := range m.read(ctx, keys, result) {
		l := m.lockOf(stored)
		lacking := remaining.Members() &^ l.nodes
		// A key that is over within a restart wait needs no more than a majority.
		enough := lacking == 0 || remaining.Won(l.nodes) && l.Left <= m.RestartWait()
		if counts(l) && !enough {
			copied = append(copied, l.Stored)
			copiedKeys = append(copiedKeys, l.Key)
			lacking.Each(func(i int) { gets[i] = append(gets[i], l.Stored) })
		}
	}
	if copied == nil {
		return nil
	}
	m.store(ctx, gets, result)

	gone := make([][]Stored, len(m.Nodes))
	for k, stored := range m.read(ctx, copiedKeys, result) {
		s := copied[k]
		got := quorum.Set(0)
		for i := range gets {
			if slices.Contains(gets[i], s) {
				got = got.With(i)
			}
		}
		switch l := m.lockOf(stored); {
		case !m.Present().Won(m.nodesWith(stored, s) | result.Unknown): // released meanwhile
			got.Each(func(i int) { gone[i] = append(gone[i], Stored{Key: s.Key, Value: s.Value}) })
		case !remaining.Won(l.nodes): // others who try to get the key may have it there for a moment
			result.Weak = s.Key
		case l.nodes&got != 0:
			result.Given++
		}
	}
	m.store(ctx, gone, result)
	return copied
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
func (m *Members) lasts(s Stored) bool {
	return s.Left > 0 && (s.Value.Ticket() || s.Value.Over() || s.Value.FollowsList() && s.Left > m.stored.MaxTTL)
}

// nodesWith returns the nodes that have the lock s. A node may have missed that a job has ended, or
// that a ticket was replaced by the next one. So all values that outlast a lease are one lock.
func (m *Members) nodesWith(stored onNodes, s Stored) quorum.Set {
	if m.lasts(s) {
		return stored.nodes(s.same) | stored.nodes(m.lasts)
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
func (m *Members) lockOf(stored onNodes) (best found) {
	count := func(nodes quorum.Set) int { return (nodes & m.Present().Members()).Len() }
	for _, s := range stored {
		beside := strings.HasPrefix(s.Key, Prefix) && !strings.HasPrefix(s.Key, slotPrefix)
		if s.Left <= 0 || !s.Value.Ours() && !beside {
			continue
		}
		l := found{s, m.nodesWith(stored, s)}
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
func (m *Members) read(ctx context.Context, keys []string, result *Copied) []onNodes {
	all := make([]onNodes, len(keys))
	for k := range all {
		all[k] = make(onNodes, len(m.Nodes))
	}
	m.eachWithAVote(result, func(i int, client *redis.Client) error {
		stored, err := ReadKeys(ctx, client, keys)
		for k, s := range stored {
			all[k][i] = s
		}
		return err
	})
	return all
}

// store gives each node its values, as [putKeys] does.
func (m *Members) store(ctx context.Context, byNode [][]Stored, result *Copied) {
	m.eachWithAVote(result, func(i int, client *redis.Client) error {
		for part := range slices.Chunk(byNode[i], copyKeys) {
			if err := putKeys(ctx, client, part); err != nil {
				return err
			}
		}
		return nil
	})
}

// eachWithAVote calls do for all members at once, except those that do not count for this client
// or have failed before. It notes in result which nodes fail.
func (m *Members) eachWithAVote(result *Copied, do func(i int, client *redis.Client) error) {
	errs := m.each(func(i int, client *redis.Client) error {
		if why := m.Nodes[i].verdict.Load().refusal; why != nil {
			return why
		}
		if result.Unknown.Has(i) { // it would cost a timeout for each part of the keys
			return nil
		}
		return do(i, client)
	})
	for _, n := range m.Voters {
		if why := errs[n.Index]; why != nil {
			result.Unknown = result.Unknown.With(n.Index)
			result.Err = fmt.Errorf("%s: %w", n.addr, why)
		}
	}
}
