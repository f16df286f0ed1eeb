package members

import (
	"cmp"
	"time"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file turns a node's state and the decision on it into the status that its request queue applies.

// votingStatus combines the observed state and the decision into the status that the node's request
// queue applies. In Plain mode, nodes store no state, so only a wrong server is excluded.
func (o observedState) votingStatus(decided decision, plain bool) *node.VotingStatus {
	if plain {
		if decided.excluded == nil || decided.excluded.Code != nodeerr.WrongServer {
			return &node.VotingStatus{}
		}
		return &node.VotingStatus{Excluded: decided.excluded}
	}

	events := ""
	hasReplicas := o.info.Settings.Replicas > 0 || o.info.Replicas > 0
	needsConfirmation := hasReplicas || o.info.Suspect || o.info.EvictsOnlyVolatile() // R12
	if needsConfirmation {
		events = o.info.Events
	}

	return &node.VotingStatus{
		Voter:      protocol.Voter{ID: o.info.ID, Generation: o.info.generation()},
		Guard:      o.info.Guard(),
		Replicas:   o.info.Settings.Replicas,
		Syncing:    o.info.Syncing,
		Events:     events,
		Suspect:    o.info.Suspect,
		Meta:       o.info.Meta,
		ConfNumber: o.info.Conf.number(),
		MaxTTL:     o.info.Settings.MaxTTL,
		Excluded:   cmp.Or(o.severalErr, o.unfit(decided), decided.excluded),
		IsStranger: o.info.Answered() && o.lacksMemberID(),
		NoWrites:   o.info.noWrites(),
		Unstored:   o.info.unstored(),
		Steady:     o.steadyAt,
		AsOf:       time.UnixMicro(o.info.Clock),
		WaitBegan:  o.info.WaitBegan(),
		Ready:      o.info.Ready,
		WaitCause:  o.info.WaitCause(o.addr),
		Update:     decided.update,
		Rereads:    decided.rereads,
	}
}

// unfit is like [Info.unfit], but its error for a replica is not permanent if a failover may be in progress,
// because the address will then soon point to the new master.
func (o observedState) unfit(decided decision) *nodeerr.Error {
	why := o.info.unfit()
	if why != nil && why.Code == nodeerr.Replica {
		switch {
		case o.wasMaster || access.Indirect(o.addr):
			return &nodeerr.Error{Code: nodeerr.Replica, Text: "has become a replica, and the address does not point to the new master yet"}
		case decided.replicated:
			return &nodeerr.Error{
				Code: nodeerr.Replica,
				Text: "is a replica, not a master: unless a failover is in progress, use the address of the master or its Sentinels",
			}
		}
	}
	return why
}
