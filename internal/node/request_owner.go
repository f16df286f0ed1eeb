package node

import (
	"math"
	"sync/atomic"

	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// Owner is an owner ID together with its keys, of which there is almost always just one. Its
// methods create all requests for a lock.
//
// An Owner also tracks which nodes may store a grant. This lets the process drop a queued grant
// that is no longer needed, and skip the release of a grant that was never sent.
type Owner struct {
	id   string
	keys []string

	grantsAt nodeSet                    // the nodes that may store a grant
	extra    atomic.Pointer[plainExtra] // nil for most locks

	released  atomic.Bool   // grants are no longer needed
	detached  atomic.Bool   // a Detach was requested, so grants must not be resent
	openRound atomic.Uint32 // the requests of earlier rounds are no longer urgent

	// request_pending.go compares these two flags with similar ones.
	grantWasResent atomic.Bool // a grant was resent on a new connection, and the first copy may still arrive
	inDoubt        atomic.Bool // a grant in Plain mode got no reply, and may still arrive

	field uint16 // the [schema.FenceField] of the first key
	reads bool   // the owner shares its key with other readers (R11)

	inquires bool // see [Owner.Inquire]
}

// NewOwner returns an owner that has not been sent to any node. keys must be sorted and unique, and
// must not be modified afterwards.
func NewOwner(id string, keys ...string) *Owner {
	return &Owner{id: id, keys: keys, field: schema.FenceField(keys[0]), reads: protocol.Value(id).Reader()}
}

// KnownOwner returns an owner that may already be stored on any node.
func KnownOwner(id string, keys ...string) *Owner {
	o := NewOwner(id, keys...)
	o.grantsAt.addAll()
	return o
}

// ID returns the value that nodes store under the keys.
func (o *Owner) ID() string { return o.id }

// GrantsAt returns the nodes that may store a grant for this owner.
func (o *Owner) GrantsAt() quorum.Set { return o.grantsAt.load() }

// WasSentTwice reports whether a grant was sent again on a new connection, so that the first copy may
// still arrive.
func (o *Owner) WasSentTwice() bool { return o.grantWasResent.Load() }

// RecordRenewal records that a majority has renewed the owner's lease in the given round. Requests up to that
// round are then no reason to reconnect to the other nodes sooner; see [Request.urgency].
func (o *Owner) RecordRenewal(round uint32) { o.openRound.Store(round + 1) }

// fenceField returns the hash field of a key's fencing token counter, as a script argument.
func (o *Owner) fenceField(key int) any {
	if key == 0 {
		return &o.field // Unlike a number, a pointer converts to an interface without allocating.
	}
	return schema.FenceField(o.keys[key])
}

// plainExtra is the state that only some owners in Plain mode need. Allocating it on demand saves every
// other lock 32 bytes.
type plainExtra struct {
	claim       *protocol.Claim // see [Owner.Inquire]
	rejectedAt  nodeSet         // the nodes that answered a grant with an error, and have confirmed nothing since
	expiryAt    nodeSet         // the nodes that were sent a long expiry
	mayShrinkAt nodeSet         // see [protocol.Reply.MayShrink]
}

// noExtra is the zero state. It is never modified.
var noExtra plainExtra

// plain returns the owner's extra state for reading.
func (o *Owner) plain() *plainExtra {
	if extra := o.extra.Load(); extra != nil {
		return extra
	}
	return &noExtra
}

// updatePlain returns the owner's extra state for writing.
func (o *Owner) updatePlain() *plainExtra {
	if o.extra.Load() == nil {
		o.extra.CompareAndSwap(nil, &plainExtra{})
	}
	return o.extra.Load()
}

// nodeSet is a [quorum.Set] that is safe for concurrent use.
type nodeSet struct{ bits atomic.Uint64 }

func (s *nodeSet) load() quorum.Set  { return quorum.Set(s.bits.Load()) }
func (s *nodeSet) has(node int) bool { return s.load().Has(node) }
func (s *nodeSet) add(node int)      { s.bits.Or(uint64(quorum.Set(0).With(node))) }
func (s *nodeSet) addAll()           { s.bits.Store(math.MaxUint64) }
func (s *nodeSet) remove(node int)   { s.bits.And(^uint64(quorum.Set(0).With(node))) }
