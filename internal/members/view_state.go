package members

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file defines what a [view] knows about one node.

// observedState is a client's latest view of one node. It is the input to [decide].
type observedState struct {
	addr        string
	database    int            // the one that addr selects
	info        Info           // the zero Info if the node has not answered
	lastConf    *Configuration // the last one that the node reported, kept after it loses its data
	memberID    string         // ID in the configuration; empty if the node is not a member
	given       bool           // the client was started with this node's address
	wasMaster   bool           // the node has previously replied as a master
	passedCheck bool           // a check found a single server behind the address
	severalErr  *nodeerr.Error // set if a check found multiple servers behind the address
	checksLeft  int            // passing checks still to be disregarded; see cleanChecks
	removed     bool           // the node has left the group, and its index may be reused
	askedAt     clock.Instant  // when info was requested
	failedAt    clock.Instant  // when the node was last unavailable
	steadyAt    clock.Instant  // when the node may grant locks again after a clock step
	lossSeenAt  clock.Instant  // when the node was first seen without settings; zero if it has settings
	stale       bool           // info is too old to rule out a newer configuration; see [view.markStale]

	hasFallenBack bool // some connection has been opened to another of the node's addresses
	isFallingBack bool // the latest connection has
	isPinned      bool // no connection may fall back; see [Group.Pin]

	// These are monotonic times.
	dialedAt     time.Duration // when the dial of the connection that delivered info began
	reassignedAt time.Duration // when the node last changed members; zero unless it had fallen back by then

	succession
	isOutdated bool          // the server has an ID, but a newer generation exists for that ID
	outdatedAt clock.Instant // when isOutdated was set
	isStuck    bool          // see [view.markStuck]
	heard      Generations   // those that last arrived with a vote
}

// isSingleServer reports whether checks have shown that the address routes to a single server.
func (o observedState) isSingleServer() bool { return o.passedCheck && o.severalErr == nil }

// hasFailed reports whether the node has been unavailable since its last info was requested.
func (o observedState) hasFailed() bool { return o.failedAt.Mono() > o.askedAt.Mono() }

// lacksMemberID reports whether the server at a member's address has not shown that member's ID, because
// it has another ID, has none, or has not answered.
func (o observedState) lacksMemberID() bool { return o.memberID != "" && o.info.ID != o.memberID }

// isSameServer reports whether two addresses point to the same server, or to servers with the same data,
// which must not vote twice. It reports false if other has been removed or is unfit.
func (o observedState) isSameServer(other observedState) bool {
	bothAnswered := o.info.Answered() && other.info.Answered()
	otherMayVote := !other.removed && other.info.unfit() == nil
	if !bothAnswered || !otherMayVote {
		return false
	}

	// Cluster nodes may share a server, because each node uses its own keys (R14).
	inCluster := access.IsTag(o.addr) && access.IsTag(other.addr)
	sameRun := o.info.HasRunID() && o.info.Run == other.info.Run
	sameProcess := sameRun && !inCluster
	sameData := o.info.ID != "" && o.info.ID == other.info.ID && o.info.generation() == other.info.generation()
	return sameProcess || sameData
}

// isOtherMember reports whether the server belongs to a different member: it has that member's ID and has not been
// superseded, or it may have been reached at that member's address. It must not be assigned this member's ID, which
// would take it away from the other.
func (o observedState) isOtherMember() bool {
	hasOtherID := o.info.Conf.has(o.info.ID) && !o.isOutdated
	return o.lacksMemberID() && (hasOtherID || o.mayBeAtFormerAddr())
}

// mayBeAtFormerAddr reports whether the info was read on a connection that was dialed before the node was assigned
// to its current member. That connection may have fallen back to another address of the former member. It then
// stays open when the node is reassigned, so the info may describe the former member's server.
func (o observedState) mayBeAtFormerAddr() bool {
	return o.reassignedAt != 0 && o.dialedAt <= o.reassignedAt
}

// isSuperseded reports whether the server has its member's ID, but an older generation.
func (o observedState) isSuperseded() bool { return o.isOutdated && o.info.ID == o.memberID }
