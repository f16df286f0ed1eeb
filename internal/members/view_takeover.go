package members

import (
	"maps"
	"slices"

	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file decides how a server that is empty or superseded takes over as its member (R2).
// The member's former server may still be running, so a takeover has three steps:
//
//  1. The server stores a random name.
//  2. An intact majority stores the next generation, which contains that name. This is the announcement. If no
//     majority is intact, every other node must store it, including the empty ones.
//  3. The server stores the generation and the member's ID, and begins a restart wait.
//
// Every majority that includes the former server also includes a node that has the announcement, and that node's
// vote brings it to the client. So no round that begins after step 2 counts the former server, and the
// leases from earlier rounds expire during the restart wait.
//
// Each step leaves its result on the nodes, so any client can take the next one. With three nodes, step 2 needs both
// of the others, so an empty server stays out for as long as another one is down.

// decideTakeovers replaces the decisions on the servers in c.needSetup, and adds the announcements to the others.
// It does nothing for a single node, or before there is a configuration.
func (c *census) decideTakeovers(decisions []decision) {
	if !c.layout.hasGenerations() || c.disputed != 0 || c.countMismatch != nil {
		return
	}

	wanted := c.wantedRecord()
	c.answered.Each(func(i int) {
		o, decided := c.observed[i], &decisions[i]
		isReady := c.mayTakeOver(i) && c.isAnnounced(i, wanted.Newest[o.memberID])
		if c.needSetup.Has(i) {
			decided.isTakingOver = true
			decided.rereads = o.rereadsLeft()
			decided.excluded = c.whyExcluded(i)
			decided.update = schema.Update{}
		}

		switch {
		case o.info.Unstored: // The server rejects all writes.
		case o.info.needsName():
			decided.update.Servers = o.info.renaming()
		case isReady:
			decided.update = c.takeoverOf(i, wanted)
		case !c.needSetup.Has(i) || !c.hasIntactMajority():
			decided.update.Servers = c.announcementTo(i, wanted)
		}
	})
}

// wantedRecord returns the generations that all nodes should store: the newest known ones, or their successors
// for the servers that may take over.
func (c *census) wantedRecord() serversRecord {
	wanted := serversRecord{Newest: make(Generations), Contested: make(Generations)}
	for i, o := range c.observed {
		generation := o.newest
		if c.mayTakeOver(i) {
			generation = o.info.servers.successorOf(o.newest)
		}

		wanted.Newest.add(o.memberID, generation)
		if o.hasTwoServers() {
			wanted.Contested.add(o.memberID, generation)
		}
		wanted.Contested.add(o.memberID, o.contested)
	}
	return wanted
}

// needsName reports whether the server must store a new name, either because it has none or because its name is
// used up. A name is used up if a recorded generation contains it, but the server no longer has that generation
// because it has lost its ID or settings. A copy of its data may still have that generation, and only a new name
// distinguishes the two servers.
//
// A server that has a generation keeps its name, even at another member's address. With a new name it would have
// an ID but no generation, and so would no longer count as superseded. model/names.pml verifies this rule.
func (i Info) needsName() bool {
	wasNamed := slices.ContainsFunc(slices.Collect(maps.Values(i.servers.Newest)), i.servers.isNamedBy)
	return i.servers.name == "" || (wasNamed && i.generation() == "")
}

// renaming returns the update for step 1. The server may have stored announcements, and keeps them.
func (i Info) renaming() schema.ServersUpdate {
	record := serversRecord{NamedAt: i.Clock, Newest: i.servers.Newest, Contested: i.servers.Contested}
	update := i.UpdateServers(record.encode())
	update.NewName = true
	return update
}

// mayTakeOver reports whether a server's takeover may be announced. An announcement stops the former server
// from voting, so it is made only if recent replies suggest that the takeover can be completed.
func (c *census) mayTakeOver(i int) bool {
	o := c.observed[i]
	if !c.needSetup.Has(i) || !c.isNewest || o.hasStaleInfo || o.info.Unstored || o.info.needsName() {
		return false
	}
	isDue := !o.mustFinishWait() && o.rereadsLeft() == 0
	return isDue && c.canAnnounceTo(c.writable())
}

// writable returns the nodes that have answered, and do not reject all writes.
func (c *census) writable() (nodes quorum.Set) {
	c.answered.Each(func(i int) {
		if !c.observed[i].info.Unstored {
			nodes = nodes.With(i)
		}
	})
	return nodes
}

// mustFinishWait reports whether the server was superseded right after its own takeover. It must then finish that
// restart wait first. Clients that keep reaching different servers thus cause two takeovers per wait, not a flood.
func (o observedState) mustFinishWait() bool {
	return o.isSuperseded() && o.info.isWaitingAfterTakeover()
}

// rereadsLeft returns how often the node's info must still be read before its server may supersede the newest
// generation. The first read shows that the server is still there. The node's request queue hangs up on
// a superseded server, so the second read shows where the address leads now, which is usually the successor.
func (o observedState) rereadsLeft() int {
	switch {
	case o.newest == "" || o.info.servers.isNamedBy(o.newest):
		return 0
	case o.isSuperseded():
		return int(seenAgain - o.sighting)
	}
	return int(max(0, seen-o.sighting))
}

// hasIntactMajority reports whether a majority has replied and needs no takeover.
func (c *census) hasIntactMajority() bool { return c.layout.Rule.Won(c.answered &^ c.needSetup) }

// isAnnounced reports whether enough of the other nodes store a node's next generation.
func (c *census) isAnnounced(i int, generation string) bool {
	var informed quorum.Set
	c.answered.Each(func(other int) {
		if c.observed[other].info.servers.Newest[c.observed[i].memberID] == generation {
			informed = informed.With(other)
		}
	})
	return c.canAnnounceTo(informed.With(i))
}

// canAnnounceTo reports whether the given nodes are enough for an announcement: they include a majority that needs
// no takeover itself, or they are all the nodes.
func (c *census) canAnnounceTo(nodes quorum.Set) bool {
	return c.layout.Rule.Won(nodes&^c.needSetup) || nodes == c.layout.Rule.Members()
}

// takeoverOf returns the update for step 3.
func (c *census) takeoverOf(i int, wanted serversRecord) schema.Update {
	o := c.observed[i]
	wanted.NamedAt = o.info.servers.NamedAt
	wanted.TookOverAt = o.info.Clock

	servers := o.info.UpdateServers(wanted.encode())
	servers.TakesOver = true
	return schema.Update{Settings: true, From: o.info.Nodes, Nodes: o.memberID + " " + c.textFor(o), Servers: servers}
}

// announcementTo returns the update that tells a node about the other members' generations, or the zero update
// if it knows them all.
//
// It also gives a generation to a server that has its ID but none yet. That server has been voting, so it needs
// neither an announcement nor a restart wait. A majority must have replied, so that the result is the newest.
func (c *census) announcementTo(i int, wanted serversRecord) schema.ServersUpdate {
	o := c.observed[i]
	stored := o.info.servers
	own := o.info.generation()
	if own == "" && !c.needSetup.Has(i) && c.hasIntactMajority() {
		own = stored.successorOf(o.newest)
	}

	// Only a takeover may change the entry that shows which generation the server has.
	next := stored
	next.Newest = maps.Clone(wanted.Newest)
	next.Contested = wanted.Contested
	delete(next.Newest, o.memberID)
	delete(next.Newest, o.info.ID)
	next.Newest.add(o.info.ID, own)

	if stored.Newest.covers(next.Newest) && stored.Contested.covers(next.Contested) {
		return schema.ServersUpdate{}
	}
	return o.info.UpdateServers(next.encode())
}
