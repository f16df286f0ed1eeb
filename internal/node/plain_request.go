package node

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file creates the requests that exist only in Plain mode.

// plainGrant returns the request for a grant or regrant in Plain mode.
func (o *Owner) plainGrant(op protocol.Op, ttl time.Duration) *Request {
	claim := o.plain().claim
	defers := op == protocol.Grant && claim != nil && claim.Defers
	return &Request{Op: op, owner: o, ttl: ttl, defers: defers, details: noDetails}
}

// Inquire makes the owner's grant in Plain mode also read who holds the key, and make claim unless it is
// nil. Otherwise a refusal does not say who the holder is. It must be called before the grant is created.
func (o *Owner) Inquire(claim *protocol.Claim) {
	o.inquires = true
	if claim != nil {
		o.updatePlain().claim = claim
	}
}

// WriteExpiry returns a request to keep a key that has just been granted in Plain mode for ttl.
func (o *Owner) WriteExpiry(ttl time.Duration) *Request {
	return &Request{Op: protocol.WriteBack, owner: o, ttl: ttl, details: noDetails}
}

// AllowShortening allows a renewal in Plain mode to make its key expire sooner than before. r must come from
// [Owner.Extend], because other requests may share their details.
func (r *Request) AllowShortening() { r.shortens = true }

// setsExpiry reports whether r renews a key that has, or had, a long expiry.
func (r *Request) setsExpiry() bool {
	isRenewal := r.Op == protocol.Extend || r.Op == protocol.WriteBack
	return isRenewal && (r.OutlastsTTL || r.shortens)
}

// EndJob is like [Owner.Undo] in Plain mode, but leaves a job's note under the key until noteTTL after
// [Request.Sent]. Unlike a Detach, it is retained while the node is down.
func (o *Owner) EndJob(ttl time.Duration, note string, noteTTL time.Duration) *Request {
	return &Request{Op: protocol.Undo, owner: o, ttl: ttl, details: &details{kind: endOfJob, nextOwner: note, noteTTL: noteTTL}}
}

// Withdraw returns a request to drop this process's claim on key in Plain mode. If it fails, the claim lapses.
func Withdraw(key string) *Request {
	return &Request{Op: read, Sent: clock.Now(), owner: NewOwner("", schema.TurnKey(key)), details: &details{kind: withdrawal}}
}
