package node

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file makes a node's transport follow a failover. The node's address or its Sentinels lead to
// the new master, but an open connection stays with the old one, so the transport has to know when
// to reconnect.

// failoverError returns an error if the node's info suggests that another server is now its master.
func (s *VotingStatus) failoverError() *nodeerr.Error {
	for _, why := range [...]*nodeerr.Error{s.Excluded, s.Unstored} {
		if nodeerr.MayBeReplaced(why) {
			return why
		}
	}
	return nil
}

// followMaster reconnects if a batch's outage suggests that another server is now the master. An
// unconfirmed server is usually just missing its replicas, so the connector decides how often to look
// for another one.
func (t *transport) followMaster(outage *nodeerr.Error) {
	if !nodeerr.MayBeReplaced(outage) {
		return
	}

	if outage.Code == nodeerr.Unconfirmed {
		if wait, _ := t.node.connector.UntilDue(); wait > 0 {
			return
		}
		t.routineDial.Store(true) // Subscriptions stay open, unless the new connection reaches another server.
	}

	t.reconnect()
	t.reader.stale = true
}

// suspectAge is how old a connection to a suspect master may be; see [VotingStatus.Suspect]. A
// lease that the old master renews must expire before the new master's restart wait ends, which
// leaves about 30% of MaxTTL for finding the new master.
func suspectAge(maxTTL time.Duration) time.Duration { return min(500*time.Millisecond, maxTTL/10) }

// leaveSuspect reconnects if the server is suspect and the connection is older than suspectAge. The
// new connection leads to whichever server is the master now. leaveSuspect reports whether it has
// reconnected.
func (t *transport) leaveSuspect() bool {
	s := t.node.VotingStatus()
	if !s.Suspect || t.age() < suspectAge(s.MaxTTL) {
		return false
	}

	t.routineDial.Store(true)
	t.reconnect()
	t.reader.stale = true
	return true
}
