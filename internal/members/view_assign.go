package members

import (
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file maps each member of a configuration to a node (R2, R10).

// assign assigns a node to each member of m.Conf. It prefers a node that has reported the member's ID,
// then a node at one of the member's addresses, starting with its previous one, and otherwise opens a new node.
func (v *view) assign(m *Layout) {
	previousAddr := make(map[string]string) // by member ID
	for i, o := range v.observed {
		previousAddr[o.memberID] = o.addr
		v.observed[i].memberID = ""
	}

	// Two nodes report the same ID if their addresses lead to one server, or to a server and its predecessor. The
	// newest generation wins, and then the listed address.
	all := m.Conf.all()
	for _, member := range all {
		hasID := func(o observedState) bool { return o.info.ID == member.ID }
		isNewest := func(o observedState) bool { return hasID(o) && !o.isOutdated }
		v.assignMatch(member, func(o observedState) bool { return isNewest(o) && member.HasAddr(o.addr) })
		v.assignMatch(member, isNewest)
		v.assignMatch(member, func(o observedState) bool { return hasID(o) && !o.isStuck })
	}

	// A stuck server normally returns to the member whose ID it has. The exception is a server that has moved:
	// it has member A's ID, but answers at an address that member B lists and A does not, and B has no node yet.
	// Leave it unassigned, so that the last pass gives it to B as an empty server. If A kept it, B could never be
	// restored, and the client would never look for A at A's own addresses.
	for _, member := range all {
		v.assignMatch(member, func(o observedState) bool {
			needsAddr := func(other Member) bool { return other.HasAddr(o.addr) && !v.isAssigned(other) }
			return o.info.ID == member.ID && (member.HasAddr(o.addr) || !slices.ContainsFunc(all, needsAddr))
		})
	}

	// If the server at a member's previous address shows no member's ID, it may have lost its data. It keeps the
	// member if the nodes store that address, which m.Conf lacks if this client added it after reading the list.
	for _, member := range all {
		v.assignMatch(member, func(o observedState) bool {
			mayHaveLostID := o.addr == previousAddr[member.ID] && !m.Conf.has(o.info.ID)
			stored := Member{Addrs: m.Conf.storedAddrsOf(member, v.observed)}
			return mayHaveLostID && stored.HasAddr(o.addr)
		})
	}

	// Match the remaining members by address. Their servers have not replied or have lost their IDs, or
	// their addresses point to another member.
	for _, member := range all {
		v.assignMatch(member, func(o observedState) bool { return member.HasAddr(o.addr) })
		if !v.isAssigned(member) {
			i := v.addNode(v.optionsFor(member.Addrs...))
			v.observed[i].memberID = member.ID
			v.emit(askInfo, i) // Decisions about other nodes may depend on its reply.
		}
	}
}

// assignMatch assigns the first unassigned node that matches to member, unless it already has a node.
func (v *view) assignMatch(member Member, matches func(observedState) bool) {
	if v.isAssigned(member) {
		return
	}
	for i, o := range v.observed {
		if !o.removed && o.memberID == "" && matches(o) {
			v.observed[i].memberID = member.ID
			return
		}
	}
}

func (v *view) isAssigned(member Member) bool {
	return slices.ContainsFunc(v.observed, func(o observedState) bool { return !o.removed && o.memberID == member.ID })
}

// nodesOf returns the nodes that are assigned to members.
func (v *view) nodesOf(members []Member) (nodes quorum.Set) {
	for i, o := range v.observed {
		if !o.removed && slices.ContainsFunc(members, func(member Member) bool { return member.ID == o.memberID }) {
			nodes = nodes.With(i)
		}
	}
	return nodes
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

// addNode adds a node, and returns its index.
func (v *view) addNode(options *redis.Options) int {
	i := v.allocateIndex()
	v.observed[i] = observedState{addr: connection.Addr(options), database: options.DB}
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
