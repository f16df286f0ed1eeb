package node

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file builds repair requests and parses their replies.

// repair is the Op for repair requests.
const repair = protocol.RepairKey

// notALock is the Value reported for a key that is not a string or has no expiry.
const notALock protocol.Value = "something else"

// ReadForRepair returns a request that reads key. The reply sets Value, Left and InRestartWait, and is valid
// only for the configuration in the request's ConfNumber. It is a swap between equal values, for which
// lua/repair.lua writes nothing.
func ReadForRepair(key string) *Request { return Swap(key, "", "", 0) }

// Swap returns a compare-and-set request, in which the empty Value represents a free key. The reply
// is the same as for a [ReadForRepair] performed after the swap.
func Swap(key string, from, to protocol.Value, ttl time.Duration) *Request {
	tombstone := ""
	if to.Ticket() || to.Writer() { // A writer shares the tombstone of the ticket that its lease becomes.
		tombstone = schema.TombstoneKey(to)
	}
	args := []any{string(from), string(to), max(1, ttl.Milliseconds()), tombstone} // Redis rejects PX 0.
	return NewOwner("", key).request(repair, &repairScript, args...)
}

// repairArgs appends the arguments of lua/repair.lua.
func (t *transport) repairArgs(inv *invocation, args []any) []any {
	return t.ownArgs(inv, append(args, &t.status.Meta, t.deadline()))
}

// readRepairs implements [script.read] for lua/repair.lua, which returns its clock and then each key's
// value and remaining time.
func (t *transport) readRepairs(inv *invocation, reply []any) bool {
	if reply[0] == "meta" { // The meta key has changed, so reread the info and resend.
		t.reader.stale = true
		return false
	}
	t.node.clock.observe(reply[0], t.sentAt)
	if len(reply) != 1+2*len(inv.requests) { // The invocation was late, as in readGrants.
		return false
	}

	for i, r := range inv.requests {
		value, _ := reply[1+2*i].(string)
		left, _ := reply[2+2*i].(int64)
		r.reply = protocol.Reply{
			Vote:          protocol.Granted,
			Value:         protocol.Value(value),
			Left:          time.Duration(max(0, left)) * time.Millisecond,
			InRestartWait: t.dataLossError() != nil,
		}

		isOtherType := value == "" && left != pttlMissing
		if left == pttlNoExpiry || isOtherType {
			r.reply.Value = notALock
		}
	}
	return true
}
