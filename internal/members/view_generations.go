package members

import (
	"maps"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file tracks which server stands for each member, so that two servers never vote as one (R2).
// view_takeover.go decides when that changes, and model/servers.pml verifies the rule.

// followGenerations merges the generations that the nodes have reported, and compares each server's with them. The
// client remembers the newest ones, even if the nodes forget them.
func (v *view) followGenerations(now clock.Instant, layout *Layout) {
	newest, contested := make(Generations), make(Generations)
	known := *v.generations
	if layout.hasGenerations() {
		for _, id := range layout.ids {
			newest.add(id, known[id])
			for _, o := range v.observed {
				newest.add(id, max(o.info.servers.Newest[id], o.heard[id]))
				contested.add(id, o.info.servers.Contested[id])
			}
		}
	}
	if !maps.Equal(newest, known) {
		v.generations = &newest
	}

	for i := range v.observed {
		o := &v.observed[i]
		o.compareGeneration(now, newest)
		if o.newest != newest[o.memberID] {
			o.succession = succession{newest: newest[o.memberID], learnedAt: now}
		}
		if contested[o.memberID] == o.newest || o.hasTwoServers() {
			o.contested = o.newest
		}
	}
}

// compareGeneration records whether the server's generation is older than the newest one of its ID.
func (o *observedState) compareGeneration(now clock.Instant, newest Generations) {
	own, hadOldGeneration := o.info.generation(), o.hasOldGeneration
	o.hasOldGeneration = own != "" && own < newest[o.info.ID]
	if o.hasOldGeneration && !hadOldGeneration {
		o.oldGenerationAt = now
	}
}

// reassignDelay is how long a superseded server is given to take over again, which normally needs a few round
// trips. That lets slow nodes answer, and lets the client try the other members' addresses.
const reassignDelay = 5 * node.InfoInterval

// markReassignable marks the servers that have had an old generation for reassignDelay. [view.assign] may give
// such a server to a missing member that lists its address, and it then counts as that member's empty server.
//
// No server is marked while a majority is intact, as in [census.hasIntactMajority]. The missing member may be
// healthy at an address that the client has yet to try, and an intact majority would be enough for the
// reassigned server to supersede it.
func (v *view) markReassignable(now clock.Instant, layout *Layout) {
	var intact quorum.Set
	for i, o := range v.observed {
		if o.info.Meta != "" && !o.lacksMemberID() && !o.hasOldGeneration {
			intact = intact.With(i)
		}
	}

	for i := range v.observed {
		o := &v.observed[i]
		o.isReassignable = o.hasOldGeneration && now.Sub(o.oldGenerationAt) > reassignDelay && !layout.Rule.Won(intact)
	}
}

// sighting is how sure a client is of the server at a node's address, since it learned of the newest generation.
type sighting int

const (
	unseen    sighting = iota
	seen               // the server has answered a request that was made since
	seenAgain          // it has answered again after a new dial, so the address still leads to it
)

// succession is what a client knows about the servers of one member.
type succession struct {
	newest    string        // the newest generation
	contested string        // equals newest if its predecessor was found still running; only messages use it
	learnedAt clock.Instant // when the client learned of newest

	sighting sighting
	dials    int64 // the node's number of dials when its server was first seen
}

// recordSighting accounts for an info that was requested at sent. dials is the node's number of dials so far.
func (s *succession) recordSighting(sent clock.Instant, isSameServer bool, dials int64) {
	if !isSameServer {
		s.sighting = unseen
	}

	switch {
	case sent.Mono() < s.learnedAt.Mono():
	case s.sighting == unseen:
		s.sighting = seen
		s.dials = dials
	case dials > s.dials:
		s.sighting = seenAgain
	}
}

// hasTwoServers reports whether both the member's newest server and an earlier one are known to have been
// running at once. That is no longer reported once the node has settled on a server that grants locks.
func (o observedState) hasTwoServers() bool {
	if o.isSuperseded() {
		// An earlier info may come from a server that has since restarted empty, and a server that has lost data
		// since may be a promoted replica, or restored from a backup.
		return o.sighting != unseen && o.info.unfit() == nil && !o.info.lostDataAfter(o.newest)
	}
	return o.contested != "" && o.contested == o.info.generation() && o.info.isWaitingAfterTakeover()
}
