package protocol

// Op is a kind of request to a node.
type Op uint8

const (
	None      Op = iota // no request
	Grant               // store the owner under the key, unless another owner is there
	WriteBack           // store the lease's fencing token (R5), or in Plain mode its expiry, after a grant
	Undo                // a Release for an owner that lost its round or its lease (R4)
	Read                // read without changing any lock
	RepairKey           // perform one step of a repair

	Regrant   // a Grant for a held lease, sent to a node that lacks its key (R6)
	Extend    // keep the key for another TTL, if the owner still holds it
	Release   // delete the key or return it to a ticket, if the owner still holds it
	Detach    // replace the owner, for example with a ticket, and keep the key for another TTL
	Heartbeat // store the status report of a process that shares keys
)

// OfHolder reports whether a request is sent on behalf of a holder, to keep or end its lock. Every
// privilege that R9 gives to holders depends on this one predicate. Such a request:
//
//   - is sent even to a node that is too slow for new locks, and its late reply counts;
//   - is retried on a node where it failed (a regrant after the next renewal that the node refuses,
//     and a heartbeat by the next heartbeat);
//   - is exempt from the batch size limit;
//   - delays Close until a majority of the nodes has finished.
func (op Op) OfHolder() bool {
	switch op {
	case Regrant, Extend, Release, Detach, Heartbeat:
		return true
	}
	return false
}

// Grants reports whether a request may store its owner under a free key.
func (op Op) Grants() bool { return op == Grant || op == Regrant }

// Releases reports whether a request permanently removes the key from its owner.
func (op Op) Releases() bool { return op == Release || op == Undo }

// String returns the name that scripts and observers use for the request.
func (op Op) String() string {
	return [...]string{
		Grant: "grant", WriteBack: "write_back", Undo: "undo", Read: "read", RepairKey: "repair",
		Regrant: "regrant", Extend: "extend", Release: "release", Detach: "detach", Heartbeat: "heartbeat",
	}[op]
}
