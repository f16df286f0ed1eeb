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

	"github.com/quorumlock/quorumlock/clock"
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

// putKeys stores what is free of all, and returns what the keys hold then.
func putKeys(ctx context.Context, client redis.Scripter, all []Stored) ([]Stored, error) {
	var keys []string
	var args []any
	for _, s := range all {
		keys = append(keys, s.Key)
		args = append(args, string(s.Value), s.Left.Milliseconds())
	}
	return runCopy(ctx, client, keys, args)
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
func (m *Members) Copy(ctx context.Context, keys []string, lastChance bool) Copied {
	var result Copied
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
	present, remaining := m.Present(), m.remaining()
	counts := func(l found) bool { // a majority has it
		return l.nodes != 0 && present.Won(l.nodes|l.doubted)
	}
	gets := make([][]Stored, len(m.Nodes)) // by node
	keys = slices.Clone(keys)
	for _, l := range m.find(ctx, keys, lastChance, result) {
		lacking := remaining.Members() &^ l.nodes
		// A key that is over within a restart wait needs no more than a majority.
		enough := lacking == 0 || remaining.Won(l.nodes) && l.Left <= m.RestartWait()
		if counts(l) && !enough {
			copied = append(copied, l.Stored)
			lacking.Each(func(i int) { gets[i] = append(gets[i], l.Stored) })
		}
	}
	if copied == nil {
		return nil
	}
	m.eachWithAVote(result, func(i int, client *redis.Client) (err error) {
		if gets[i] != nil {
			_, err = putKeys(ctx, client, gets[i])
		}
		return err
	})
	keys = keys[:0]
	for _, s := range copied {
		keys = append(keys, s.Key)
	}
	for k, l := range m.find(ctx, keys, lastChance, result) {
		switch {
		case !counts(l) && present.Won(^(l.failed | l.nodes)): // released meanwhile
			m.takeBack(copied[k], gets)
		case !remaining.Won(l.nodes): // others who try to get the key may have it there for a moment
			result.Weak = l.Key
		default:
			result.Given++
		}
	}
	return copied
}

// takeBack releases a copy on the nodes that have got it.
func (m *Members) takeBack(s Stored, gets [][]Stored) {
	release := KnownOwner(string(s.Value), s.Key).Release(s.Left, nil)
	release.Sent = clock.Now()
	for _, n := range m.Voters {
		if slices.Contains(gets[n.Index], s) {
			n.Send(release)
		}
	}
}

// found is the lock that most nodes have under a key.
type found struct {
	Stored
	nodes   quorum.Set // that have it; 0: there is no lock
	failed  quorum.Set // that have not answered
	doubted quorum.Set // those of them that count as having it
}

// find returns the lock under each key.
func (m *Members) find(ctx context.Context, keys []string, lastChance bool, result *Copied) []found {
	byNode := make([][]Stored, len(m.Nodes))
	failed := m.eachWithAVote(result, func(i int, client *redis.Client) (err error) {
		byNode[i], err = ReadKeys(ctx, client, keys)
		return err
	})
	all := make([]found, len(keys))
	for k, key := range keys {
		stored := make([]Stored, len(m.Nodes))
		for i := range byNode {
			if byNode[i] != nil {
				stored[i] = byNode[i][k]
			}
		}
		all[k] = m.lockOf(stored)
		all[k].Key = key
		all[k].failed = failed
		if lastChance {
			all[k].doubted = failed
		}
	}
	return all
}

// lockOf returns the lock that the present nodes have under one key; stored is by node.
//
// A node may have missed that a job has ended, or that a ticket was replaced by the next one. So
// all values that outlast a lease are one lock, which has the value that most nodes have.
func (m *Members) lockOf(stored []Stored) (best found) {
	lasts := func(s Stored) bool {
		return s.Left > 0 && (s.Value.Ticket() || s.Value.Over() || s.Value.FollowsList() && s.Left > m.stored.MaxTTL)
	}
	nodesWith := func(matches func(Stored) bool) (nodes quorum.Set) {
		for i, s := range stored {
			if matches(s) {
				nodes = nodes.With(i)
			}
		}
		return nodes
	}
	present, most := m.Present().Members(), 0
	for _, s := range stored {
		ofLibrary := strings.HasPrefix(s.Key, Prefix) && !strings.HasPrefix(s.Key, slotPrefix)
		if s.Left <= 0 || !lasts(s) && !s.Value.FollowsList() && !ofLibrary {
			continue
		}
		same := nodesWith(func(other Stored) bool { return other.Value == s.Value })
		l := found{Stored: s, nodes: same}
		if lasts(s) {
			l.nodes |= nodesWith(lasts)
		}
		count := (same & present).Len()
		better := cmp.Or(cmp.Compare((l.nodes&present).Len(), (best.nodes&present).Len()), cmp.Compare(count, most), cmp.Compare(s.Left, best.Left))
		if better > 0 {
			best, most = l, count
		}
	}
	return best
}

// eachWithAVote calls do for all members at once, except those that do not count for this client
// or have failed before. It notes in result which nodes fail, and returns all of them.
func (m *Members) eachWithAVote(result *Copied, do func(i int, client *redis.Client) error) (failed quorum.Set) {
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
	return result.Unknown
}

const (
	// maxMissed is how many keys a process keeps in mind for nodes that have missed them.
	maxMissed = 65536
	// missedPause is the time between two tries to copy them.
	missedPause = time.Second
)

// CopyLater gives keys to the nodes that have missed them, as soon as all nodes are up. It gives up
// after ttl, and when the group is closed. It does not block.
func (g *Group) CopyLater(keys []string, ttl time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed || len(g.missed) >= maxMissed {
		return
	}
	if g.missed == nil {
		g.missed = make(map[string]clock.Window)
		g.background.Go(g.copyMissed)
	}
	for _, key := range keys {
		g.missed[key] = clock.Window{Start: clock.Now(), Length: ttl}
	}
}

// copyMissed runs until no key is missed any more.
func (g *Group) copyMissed() {
	for more := true; more; {
		select {
		case <-time.After(missedPause):
		case <-g.open.Done():
			return
		}
		m := g.Members.Load()
		var done map[string]clock.Window
		if !slices.ContainsFunc(m.Voters, func(n *Node) bool { return n.Down() != nil }) {
			g.mu.Lock()
			tried := maps.Clone(g.missed)
			g.mu.Unlock()
			if m.Copy(g.open, slices.Sorted(maps.Keys(tried)), false).Err == nil {
				done = tried
			}
		}
		now := clock.Now()
		g.mu.Lock()
		maps.DeleteFunc(g.missed, func(key string, w clock.Window) bool { return w == done[key] || w.Left(now) == 0 })
		if more = len(g.missed) > 0; !more {
			g.missed = nil
		}
		g.mu.Unlock()
	}
}
