package node

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file undoes Plain grants that arrive after their releases (R4). A SET has no deadline, and a server
// that resumes after a hang may read a new connection before an abandoned one.

// maxOvertaking is the number of releases that [transport.overtaking] remembers.
const maxOvertaking = 1024

// repeatIfOvertaking is called when the node has acknowledged a release. If the owner's grant may still be
// on its way, it repeats the release after a timeout. A network can deliver the grant even later, so the
// release is also remembered for [transport.undoLateGrant].
func (t *transport) repeatIfOvertaking(release *Request) {
	if !release.owner.inDoubt.Load() || release.kind == repeatedUndo {
		return
	}

	again := release.repeated()
	time.AfterFunc(t.cfg.Timeout, func() { t.node.Send(again) })

	// A full map starts over. If a forgotten grant does arrive, its key merely stays locked for one TTL.
	if t.overtaking == nil || len(t.overtaking) >= maxOvertaking {
		t.overtaking = make(map[protocol.Value]*Request)
	}
	t.overtaking[protocol.Value(release.owner.id)] = release
}

// isLateGrant reports whether a key's holder is an owner that this process has already released.
func (t *transport) isLateGrant(holder protocol.Value) bool { return t.overtaking[holder] != nil }

// undoLateGrant repeats the release of a holder for which isLateGrant is true, so that its key does not
// stay locked for a whole TTL.
func (t *transport) undoLateGrant(holder protocol.Value) {
	t.node.Send(t.overtaking[holder].repeated())
	delete(t.overtaking, holder)
}

// repeated returns a copy of a release for which nobody waits.
func (r *Request) repeated() *Request {
	return &Request{Op: protocol.Undo, Sent: r.Sent, owner: r.owner, ttl: r.ttl, details: &details{kind: repeatedUndo}}
}
