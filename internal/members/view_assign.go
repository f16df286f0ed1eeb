package members

import (
	"slices"
)

// This file maps each member of a configuration to a node (R2, R10).

// assign gives each member of conf a node. It starts over in every step, and each pass handles the members that the
// earlier ones have left. IDs come before addresses, so if two servers swap addresses, their nodes swap members.
func (v *view) assign(conf *Configuration) {
	previousAddrs := make(map[string]string) // by member ID
	for i, o := range v.observed {
		previousAddrs[o.memberID] = o.addr
		v.observed[i].memberID = ""
	}

	v.assignByID(conf)
	v.assignReassignableByID(conf)
	v.assignByPreviousAddr(conf, previousAddrs)
	v.assignByListedAddr(conf)
}

// assignByID handles the usual case, in which a server shows its member's ID. Two nodes show the same ID if their
// addresses lead to one server, or to a server and its predecessor. The newest generation wins, and then the
// listed address.
func (v *view) assignByID(conf *Configuration) {
	for _, member := range conf.all() {
		hasID := func(o observedState) bool { return o.info.ID == member.ID }
		isNewest := func(o observedState) bool { return hasID(o) && !o.hasOldGeneration }
		v.assignMatch(member, func(o observedState) bool { return isNewest(o) && member.HasAddr(o.addr) })
		v.assignMatch(member, isNewest)
		v.assignMatch(member, func(o observedState) bool { return hasID(o) && !o.isReassignable })
	}
}

// assignReassignableByID returns a reassignable server to the member whose ID it has, unless it has moved: it has
// member A's ID, but answers at an address that member B lists and A does not, and B has no node yet. The last pass
// then gives it to B, as if it were empty. If A kept it, B could never be restored, and the client would never look
// for A at A's own addresses.
func (v *view) assignReassignableByID(conf *Configuration) {
	all := conf.all()
	for _, member := range all {
		v.assignMatch(member, func(o observedState) bool {
			needsAddr := func(other Member) bool { return other.HasAddr(o.addr) && !v.isAssigned(other) }
			return o.info.ID == member.ID && (member.HasAddr(o.addr) || !slices.ContainsFunc(all, needsAddr))
		})
	}
}

// assignByPreviousAddr handles a server that shows no member's ID, because it may have lost its data. Its node keeps
// its member if the nodes store that address for it. conf lacks the address if this client added it after reading conf.
func (v *view) assignByPreviousAddr(conf *Configuration, previousAddrs map[string]string) {
	storedAddrs := conf.storedAddrs(v.observed)
	for _, member := range conf.all() {
		stored := Member{Addrs: slices.Concat(member.Addrs, storedAddrs[member.ID])}
		v.assignMatch(member, func(o observedState) bool {
			mayHaveLostID := o.addr == previousAddrs[member.ID] && !conf.has(o.info.ID)
			return mayHaveLostID && stored.HasAddr(o.addr)
		})
	}
}

// assignByListedAddr handles the remaining members. Their servers have not replied or have lost their IDs, or
// their addresses lead to another member. If no unassigned node has one of a member's addresses, it opens one.
func (v *view) assignByListedAddr(conf *Configuration) {
	for _, member := range conf.all() {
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
