package inspect

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/repair"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file contains the steps of a change that take place in the joint configuration.

// finish waits until the next nodes can form a quorum without the old ones.
func (o *operator) finish(ctx context.Context, m *members.Members) error {
	both := fmt.Sprintf("moving leases to the new nodes (%v); meanwhile, each lock needs a majority of both the old and the new nodes",
		o.names.list(m.Conf.Next))
	if members.SameMembers(m.Conf.Nodes, m.Conf.Next) {
		both = "waiting for every lease to pick up the new settings"
	}

	var early *inventory // the locks at the start; nil until enough nodes have been scanned
	for {
		if early == nil {
			if s := scanVoters(ctx, m); s.incomplete(m.Present()) == nil {
				early = &s
			}
		}

		w := waitReason{text: both, left: o.propagationLeft(ctx)}
		if w.left == 0 {
			w = o.repairNextNodes(ctx, early)
		}
		if w.text == "" {
			return context.Cause(ctx) // If ctx was canceled, some keys may not have been repaired.
		}

		if err := o.wait(ctx, w); err != nil {
			return err
		}
	}
}

// propagationLeft returns the time until every lease is known to use the joint configuration. That is
// the case once a majority of the old nodes has stored it for a full restart wait, by their own
// clocks. The same majority must confirm this in two checks. Replies arrive at different times, so one
// check does not prove that it held for all of those nodes at the same moment.
func (d *Deployment) propagationLeft(ctx context.Context) (left time.Duration) {
	known := ^quorum.Set(0)
	for range 2 {
		m, all := d.group.Check(ctx)
		if !m.Changing() { // another operator has finished the change
			return 0
		}

		waits, over := propagationWaits(m, all)
		known &= over
		if !m.Present().Won(known) {
			return max(time.Second, quorum.Least(m.Present(), waits))
		}
	}
	return 0
}

// propagationWaits returns, by node index, the time until the node has stored m.Conf for a full restart
// wait. over is the set of nodes that already have.
func propagationWaits(m *members.Members, all []members.Health) (waits []time.Duration, over quorum.Set) {
	waits = slices.Repeat([]time.Duration{m.RestartWait()}, len(m.Nodes))
	for _, h := range all {
		if !h.Info.Conf.Same(m.Conf) {
			continue
		}

		i := h.Node.Index
		storedFor := time.UnixMicro(h.Info.Clock).Sub(h.Info.Ready)
		waits[i] = max(0, m.RestartWait()-storedFor)
		if waits[i] == 0 {
			over = over.With(i)
		}
	}
	return waits, over
}

// repairNextNodes copies the keys that nobody renews, such as tickets, to the next nodes. By now,
// lease holders have stored their own keys there. It returns the reason why the next nodes cannot form
// a quorum on their own yet, or the zero waitReason.
func (o *operator) repairNextNodes(ctx context.Context, early *inventory) waitReason {
	m := o.group.Members.Load()
	if m.Conf.Next == nil { // another operator has finished the change
		return waitReason{}
	}

	s := scanVoters(ctx, m)
	if err := s.incomplete(m.Present()); err != nil {
		return waitReason{text: "cannot copy keys from the old nodes", detail: ": " + err.Error()}
	}
	if !m.Remaining().Won(^s.failed) { // They may store a used ticket that no other node has.
		return waitReason{text: "cannot list the keys on enough of the new nodes", detail: ": " + s.err.Error()}
	}
	if key, found := s.keyOfOldClient(m.Present(), cmp.Or(early, &s)); found {
		return waitReason{text: "a key is held by a client too old to follow node changes", detail: fmt.Sprintf(": %q; upgrade or stop that client", key)}
	}

	keys := s.keys(func(v protocol.Value, at placement) bool { return v.DoubtNote() || at.nodes != m.Rule.Members() })
	repaired := repair.Keys(ctx, m, keys, repair.Options{Final: m.Present() != m.Remaining(), Settle: o.settling})
	o.report(Repaired{Result: repair.Result{Doubt: repaired.Doubt}})
	switch {
	case !m.Present().Won(^repaired.Failed):
		return waitReason{text: "cannot copy keys from the old nodes", detail: ": " + repaired.Err.Error()}
	case repaired.BlockingKey != "":
		return waitReason{text: "a locked key has not reached enough of the new nodes", detail: fmt.Sprintf(": %q", repaired.BlockingKey)}
	}

	m, all := o.group.Check(ctx)
	if status := o.status(m, all); status.Granting < status.Need {
		return o.noQuorum(m, all) // Without the old nodes, locking might become unavailable.
	}
	return o.awaitReplicas(ctx, m, all)
}

// keyOfOldClient returns a key that a client may hold without following the change.
//
// Clients of format 1 (b3b8feb) are unsupported, but their renewals never read the meta key, so no marker
// stops them. Without this guard, a change would give their key a second holder.
//
// They cannot acquire new locks, but may keep renewing the ones they hold. Their keys look like other
// applications' short-lived keys, except that they outlast the change. The change therefore waits until none
// of these keys from the early inventory remains.
func (s inventory) keyOfOldClient(present quorum.Rule, early *inventory) (key string, found bool) {
	for l, at := range s.locks {
		_, isEarly := early.locks[l]
		ofOldClient := l.owner.OwnerID() != "" && !l.owner.FollowsConfiguration()
		mayBeHeld := present.Won(at.nodes | s.failed)
		if isEarly && ofOldClient && mayBeHeld {
			return l.key, true
		}
	}
	return "", false
}
