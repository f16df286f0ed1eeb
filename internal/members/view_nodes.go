package members

import (
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file adds nodes to a [view], and removes them.

// addNode adds a node, and returns its index.
func (v *view) addNode(options *redis.Options) int {
	i := v.allocateIndex()
	v.observed[i] = observedState{origin: origin{addr: connection.Addr(options), database: options.DB}}
	v.effects = append(v.effects, effect{openNode, i, options})
	return i
}

// allocateIndex returns an index for a new node. Once all indexes are taken, it reuses that of a
// removed node, or else evicts a non-member.
func (v *view) allocateIndex() int {
	if len(v.observed) != quorum.MaxNodes {
		v.observed = append(v.observed, observedState{})
		return len(v.observed) - 1
	}

	if i := slices.IndexFunc(v.observed, func(o observedState) bool { return o.removed }); i >= 0 {
		return i
	}

	// A non-member exists, because a configuration has at most MaxNodes members, and one still lacks a node.
	i := slices.IndexFunc(v.observed, func(o observedState) bool { return o.memberID == "" })
	v.emit(closeNode, i)
	return i
}

// removeNonMembers closes the nodes that are not members. A given node without
// an ID is kept while any member is unaccounted for, because it may be that member at a different
// address.
//
// Servers that exchange addresses are seen to move one at a time, so this can remove a given node just before a member
// turns up there; see [Misplaced]. Keeping such a node open is no remedy: its old connection could make a stranger
// supersede a healthy node, and its old info could keep an empty node from being restored.
func (v *view) removeNonMembers() {
	memberMissing := slices.ContainsFunc(v.observed, observedState.lacksMemberID)
	for i := range v.observed {
		o := &v.observed[i]
		if o.memberID != "" || o.removed {
			continue
		}

		unidentified := o.given && o.info.ID == ""
		if unidentified && memberMissing {
			if !v.responded.Has(i) { // Requests go only to voters, so the node's ID must be asked for.
				v.emit(askInfo, i)
			}
			continue
		}

		o.removed = true
		v.emit(closeNode, i)
	}
}
