package redlock

import (
	"errors"
	"math"
	"time"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/supervision"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file implements the functions declared and documented in package supervision.

func init() {
	supervision.Enable = func(locker any, policy protocol.RenewPolicy) { locker.(*Locker).params.Policy = policy }
	supervision.MarkCandidate = func(locker any) { locker.(*Locker).lockOptions.campaigns = true }
	supervision.ExtendErr = func(lease any) error { return lease.(*Lease).attempt.extendErr() }
	supervision.TimeToStop = func(lease any, wait time.Duration) time.Duration { return lease.(*Lease).attempt.timeToStop(wait) }
	supervision.CloseWithin = func(locker any, limit time.Duration) error { return locker.(*Locker).closeWithin(limit) }
	supervision.ForcedErr = func(lease any) error { return lease.(*Lease).attempt.forcedErr() }
}

// isSupervised reports whether [supervision.Enable] was called, since nothing else sets a policy.
func (l *Locker) isSupervised() bool { return l.params.Policy != nil }

var errExtendPending = errors.New("renewal still pending")

// extendErr implements [supervision.ExtendErr].
func (a *attempt) extendErr() error {
	now := a.lockNow()
	defer a.unlockMu()
	failed := a.extendState().failed
	// A renewal waits for slow nodes until the lease expires, but a supervisor must act sooner.
	if a.machine.RenewalAge(now) > a.params().Timeout {
		failed = a.failureOf(a.machine.Newest(), ErrNoQuorum)
		failed.ctxErr = errExtendPending
	}
	return a.locker.errorOf(opExtend, a.resource.name, failed)
}

// blockade collects evidence, from the replies to one renewal round, that no other client can
// acquire a lost lease's key yet (R8). It includes replies that arrive after the lease is lost,
// which the state machine ignores. Its fields are guarded by the attempt's mu.
//
// A node blocks the key if it refused the renewal for one of two reasons:
//
//   - It stores the value written by redlock unlock --force, and the lease leaves its keys to
//     expire; see [attempt.leaveKeysIfSupervised]. The key then stays locked until the lease would
//     have expired.
//   - It has no other holder, and is in its restart wait or about to start it. It grants the key to
//     no new owner until that wait is over (R6).
//
// If the remaining nodes do not form a majority, no client holds the key, and none can acquire it
// while these nodes block it. No other state counts as blocking. A silent node may be answering
// other clients. A node that still has the key may delete it when the lost lease is released. A
// node that is missing the key, because it expired or was deleted externally, grants it immediately
// unless it is in a restart wait. A node whose clock has stepped is avoided only by clients that
// observed the step.
//
// This argument makes the same assumptions as mutual exclusion: other clients honor the restart
// wait, and nobody skips it while the nodes have forgotten a lock. If someone does, the
// blockade ends as soon as the nodes' info reveals it.
type blockade struct {
	round    uint32
	forced   quorum.Set    // nodes that store the value of a forced unlock under the key
	waiting  quorum.Set    // nodes that have forgotten the key and are refusing new locks
	refusal  error         // the reply of a node in forced; nil if there was none
	complete chan struct{} // closed once enough nodes have replied to block the key
}

// recordBlockade updates the blockade with a node's reply to a renewal. Only the latest round
// counts, because evidence from an earlier round may be out of date. mu must be held.
func (a *attempt) recordBlockade(index int, round uint32, reply *protocol.Reply) {
	e := a.extendState()
	if b := e.blockade; b != nil {
		if round < b.round {
			return
		}
		if round > b.round {
			e.blockade = nil
		}
		again := quorum.Set(0).With(index) // A node can reply more than once per round.
		b.forced = b.forced.Without(again)
		b.waiting = b.waiting.Without(again)
	}

	if reply.Value.Forced() {
		a.leaveKeysIfSupervised()
	}
	forced := reply.Value.Forced() && a.ending.kind == leaveToCaller
	waits := reply.Vote == protocol.Refused && nodeerr.CodeOf(reply.Err) == nodeerr.Waits
	if !forced && !waits {
		return
	}

	if e.blockade == nil {
		e.blockade = &blockade{round: round, complete: make(chan struct{})}
	}
	b := e.blockade
	if forced {
		b.forced = b.forced.With(index)
		b.refusal = a.locker.newRefusal(*reply, a.resource.name, time.Now())
	} else {
		b.waiting = b.waiting.With(index)
	}

	if !b.isComplete() && a.isBlockedBy(b.forced|b.waiting) {
		close(b.complete)
	}
}

func (b *blockade) isComplete() bool {
	select {
	case <-b.complete:
		return true
	default:
		return false
	}
}

// leaveKeysIfSupervised makes a supervised lease leave its keys on the nodes after a forced unlock.
// Otherwise, releasing the lost lease would free the other keys of a multi-key lock. It would also free
// the key on a node that missed the forced unlock, which matters because the forced value expires early
// on a node that missed renewals. For a lease that has already ended it is too late, because its release
// has been sent. mu must be held.
func (a *attempt) leaveKeysIfSupervised() {
	if a.locker.isSupervised() && a.machine.State == protocol.Held {
		a.ending = leaveKeysToCaller
	}
}

// isBlockedBy reports whether every majority includes at least one of nodes. During a joint
// configuration, another client may need only the old or only the new nodes, so both must be
// blocked. mu must be held.
func (a *attempt) isBlockedBy(nodes quorum.Set) bool {
	if a.members.Changing() {
		return a.members.Rule.Won(nodes)
	}
	return !protocol.CanWinWithout(a.members.Rule, nodes)
}

// timeToStop implements [supervision.TimeToStop].
func (a *attempt) timeToStop(wait time.Duration) time.Duration {
	a.mu.Lock()
	b := a.extendState().blockade
	a.mu.Unlock()
	if b == nil {
		return 0
	}

	select {
	case <-b.complete:
	case <-time.After(wait):
	}

	now := a.lockNow()
	nodes := a.members.Nodes
	waiting := b.waiting
	// left is how long each node blocks the key. A forced unlock blocks it until the lease would have
	// expired, and the caller applies that limit.
	left := make([]time.Duration, len(nodes))
	b.forced.Each(func(i int) { left[i] = math.MaxInt64 })
	waiting.Each(func(i int) { left[i] = nodes[i].WaitLeft(now, a.machine.TTL) })
	longest := a.blockedFor(left)
	a.unlockMu()

	waiting.Each(func(i int) { nodes[i].AskInfo() }) // Refresh, so that the next call notices a wait that was cut short.
	return longest
}

// blockedFor returns how long no other client can get a majority, given how long each node blocks the key.
// mu must be held.
func (a *attempt) blockedFor(left []time.Duration) (longest time.Duration) {
	for _, d := range left {
		var blocking quorum.Set
		for i := range left {
			if left[i] >= d {
				blocking = blocking.With(i)
			}
		}
		if a.isBlockedBy(blocking) {
			longest = max(longest, d)
		}
	}
	return longest
}

// forcedErr implements [supervision.ForcedErr].
func (a *attempt) forcedErr() error {
	a.mu.Lock()
	defer a.unlockMu()
	if b := a.extendState().blockade; b != nil && b.isComplete() {
		return b.refusal
	}
	return nil
}
