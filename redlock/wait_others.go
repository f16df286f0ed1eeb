package redlock

import (
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/quorum"
)

// othersWait is this process's state while it waits for a key held by another process: its position
// in the nodes' wait queues, and which nodes have reserved the key for it. It exists from the first
// failed round until the last local caller stops waiting for the key.
//
// All fields are guarded by the core's mu.
type othersWait struct {
	core          *core
	key           string         // the key whose wait queues this process joins
	process       string         // this process's ID in those queues
	wait          *protocol.Wait // decides when to retry
	place         node.Place
	mayBeQueuedOn quorum.Set            // nodes that may have this process in their wait queues
	asking        *node.Owner           // owner of the latest round, or nil; see recordAsked
	reservedOn    map[string]quorum.Set // for each key, the nodes that have reserved it for this process
	// mayHaveLeft is set if a round without a place has begun since the latest one with a place. It may have
	// used a reservation, and so this process's queue entry, whatever the earlier round's replies say.
	mayHaveLeft bool
}

// newOthersWait starts waiting for other processes to release r.
func (c *core) newOthersWait(now clock.Instant, r *resource) *othersWait {
	c.waitingQueues++
	o := &othersWait{core: c, key: r.keys[0], process: c.waitsAs(r.reads), reservedOn: make(map[string]quorum.Set)}
	o.restart(now)
	return o
}

// subscribeLocked subscribes to notifications from all nodes, including any that join later. It
// does not block.
func (c *core) subscribeLocked() {
	c.listens = true
	for _, n := range c.group.Members.Load().Voters {
		n.Subscribe()
	}
}

// waitsAs returns the ID under which this process's readers or writers join the nodes' wait queues.
func (c *core) waitsAs(reads bool) string {
	if reads {
		return node.ReadersOf(c.process)
	}
	return c.process
}

// restart starts a new wait at the back of the nodes' wait queues. It is called when the process
// first has to wait for the key, and again each time one of its own leases on the key ends.
func (o *othersWait) restart(now clock.Instant) {
	o.wait = protocol.NewWait(o.core.group.Members.Load().Rule, o.core.subscribed)
	o.place = o.core.newPlace(now)
}

// beginRound records the start of owner's round. It returns this process's position in the nodes'
// wait queues, or nil if the process has no subscriptions and so could not be notified.
func (o *othersWait) beginRound(owner *node.Owner) *node.Place {
	o.wait.BeginRound()
	if o.core.subscribed == 0 {
		return nil
	}

	o.recordAsked()
	o.asking = owner
	o.mayHaveLeft = false
	place := o.place
	place.Reserve = o.core.reservationTime().Milliseconds()
	return &place
}

// recordAsked records the nodes that the latest round was sent to, whether or not they replied. Any
// of them may have enqueued this process, either when refusing the grant or when undoing it.
func (o *othersWait) recordAsked() {
	if o.asking != nil {
		o.mayBeQueuedOn |= o.asking.GrantsAt()
	}
}

// recordFailure records a failed round, and decides when to retry. turns is nil in Fenced mode.
func (o *othersWait) recordFailure(now clock.Instant, failed *failure, turns *protocol.Turns) {
	takesTurns := turns != nil && errors.Is(failed.cause, ErrHeld)
	round := protocol.LostRound{
		Took:     failed.took,
		Delay:    o.core.ofMajority((*node.Node).Delay),
		Replies:  failed.replies,
		Queued:   failed.queued && !o.mayHaveLeft,
		Waits:    o.core.waitingQueues,
		Poll:     failed.otherSlot || failed.isNextAfterPlainHolder(), // In neither case is a notification sent.
		Deferred: takesTurns && turns.Defers(),
	}

	o.wait.RoundLost(now, round, rand.Float64())
	if takesTurns {
		o.wait.RetryWithin(now, turns.RecordRefusal(now, round, rand.Float64()))
	}
}

// isNextAfterPlainHolder reports whether this process is first in the queue of a key that is held in Plain
// mode. Such a holder notifies nobody, and unlike a Fenced one, does not store its name.
func (f *failure) isNextAfterPlainHolder() bool {
	isNamed := func(r protocol.Reply) bool { return r.Name != "" }
	isNext := func(r protocol.Reply) bool {
		isOurLibrary := r.Value.FollowsConfiguration() // Other libraries and our first version store no name either.
		return r.Before == 0 && isOurLibrary
	}
	return f.queued && f.nodes(isNamed) == 0 && f.nodes(isNext) != 0
}

// recordWon records that this process has acquired a's lease. Each node that granted it has also
// removed the process from its wait queue.
func (o *othersWait) recordWon(a *attempt) {
	if a.place != nil { // A grant without a place does not add or remove this process's queue entry.
		o.recordAsked()
		o.asking = nil
		for _, n := range a.members.Voters {
			switch reply := a.machine.GrantRound().Reply(n.Index); {
			case reply.Vote == protocol.Granted:
				o.mayBeQueuedOn &^= quorum.Set(0).With(n.Index)
			case reply.Err == nil: // The node refused, or has yet to receive the request.
				o.mayBeQueuedOn = o.mayBeQueuedOn.With(n.Index)
			}
		}
	}
	// The grant has used the key's reservations, so stop no longer needs to give them up.
	delete(o.reservedOn, a.resource.keys[0])
}

// stop removes this process from the nodes' wait queues, and gives up its reservations.
func (o *othersWait) stop() {
	// One request does both, so the nodes with a queue entry are added to those with a reservation.
	o.recordAsked()
	if o.mayBeQueuedOn != 0 {
		o.reservedOn[o.key] |= o.mayBeQueuedOn
	}

	members := o.core.group.Members.Load()
	for key, nodes := range o.reservedOn {
		leave := members.Leave(key, o.process)
		nodes.Each(func(index int) { members.Nodes[index].Send(leave) })
	}
	o.core.waitingQueues--
}

// newPlace returns the queue position of a process that starts waiting now.
func (c *core) newPlace(now clock.Instant) node.Place {
	members := c.group.Members.Load()
	clocks := make([]int64, 0, len(members.Nodes))
	for _, n := range members.Voters {
		if at := n.Clock(now); at != 0 {
			clocks = append(clocks, at)
		}
	}

	p := node.Place{Began: now.Mono().Microseconds()}
	if len(clocks) > 0 { // If Since stays 0, each node derives it from Began and its own clock.
		p.Since = timing.Median(clocks)
	}
	return p
}

// reservationTime returns how long the nodes must reserve a released key so that this process can
// reach a majority. It is computed for each round, because nodes can become slow during a wait.
//
// We ask for three round trips: one for the notification and the grant, one for an in-flight batch
// that may delay the grant, and one as a safety margin.
//
// If no node has answered yet, the result is 0. The nodes reserve a key for at least [protocol.ReservedFor] in any case.
func (c *core) reservationTime() time.Duration { return 3 * c.ofMajority((*node.Node).LastTrip) }

// ofMajority returns the largest value of measure among the majority of nodes with the smallest ones. It leaves out
// nodes that have never answered.
func (c *core) ofMajority(measure func(*node.Node) time.Duration) time.Duration {
	members := c.group.Members.Load()
	values := make([]time.Duration, 0, len(members.Nodes))
	for _, n := range members.Voters {
		if n.LastTrip() != 0 {
			values = append(values, measure(n))
		}
	}
	if len(values) == 0 {
		return 0
	}

	slices.Sort(values)
	return values[min(members.Rule.Need(), len(values))-1]
}
