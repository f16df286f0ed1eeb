package inspect

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file finds running copies of a node (A3). A server that was started from another's files, or detached from
// it with REPLICAOF, has the same ID and the same list of addresses. Only run IDs tell the two apart, and nothing
// shows which is the original. Clients compare only IDs and generations, so they cannot tell.
//
// The search comes before any other step of doctor and redlock nodes set, and writes nothing. Once it has found a
// copy, they store no settings, list or generation, because the copy could otherwise take the original's place.
//
// It cannot find a copy that does not respond, denies INFO, or has an address that is neither given nor stored. Nor
// can it find one while the original has lost its data and has not been restored, which looks like a node that was
// moved.

const copyWhy = "clients may use either server for that node, so two clients can hold the same key"

// twins are two running masters with the same node's ID. If only one address was given, it is the first.
type twins [2]endpoint

func (t twins) String() string {
	return fmt.Sprintf("%s and %s are different servers with the same node's data, so one is a copy of the other", t[0].addr, t[1].addr)
}

// byAge returns the twin with the older generation first.
func (t twins) byAge() (older, newer endpoint) {
	if t[1].Generation < t[0].Generation {
		return t[1], t[0]
	}
	return t[0], t[1]
}

// remedy returns the advice for the twins. It names the server to stop if their data tells, because stopping
// the other one can stop all locking.
func (t twins) remedy() advice.Do {
	// Servers that share a directory all load the data of the one that wrote last, even if it has moved out since.
	if former, successor := t.byAge(); former.Generation != "" && former.Generation < successor.Generation {
		stop := advice.StopFormer.With(former.addr, successor.addr)
		if former.isAtOtherNode() && former.isIndependent() {
			return advice.EmptyCopy.With(former.addr, stop)
		}
		return stop
	}

	switch {
	case !t[0].isIndependent() || !t[1].isIndependent():
		return advice.SeparateCopy
	case t[0].isAtOtherNode():
		return advice.EmptyCopy.With(t[0].addr, advice.SeparateCopy)
	case t[1].isAtOtherNode() || t[1].isGiven():
		return advice.EmptyCopy.With(t[1].addr, advice.SeparateCopy)
	}
	return advice.SeparateCopy
}

func (e endpoint) isAt(addr string) bool { return e.addr == addr || slices.Contains(e.aliases, addr) }

// isAtOtherNode reports whether the server's own list assigns one of its addresses to another node.
func (e endpoint) isAtOtherNode() bool {
	return slices.ContainsFunc(membersOf(e.Conf), func(m members.Member) bool {
		return m.ID != e.ID && (m.HasAddr(e.addr) || slices.ContainsFunc(e.aliases, m.HasAddr))
	})
}

// isIndependent reports whether the server is a master outside any group or cluster. No other server may be restarted
// in an empty directory: a master's replicas would copy its empty data set, and a cluster's server would lose its slots.
func (e endpoint) isIndependent() bool {
	hasReplicas := e.Replicas > 0 || e.info.Number("connected_slaves") > 0
	isInGroup := access.Indirect(e.addr) || e.info["cluster_enabled"] == "1"
	return e.info["role"] == "master" && !hasReplicas && !isInGroup
}

// referToCopies puts the advice for a copy ahead of that for a wrong address. A server that has loaded another
// node's data looks like that node, although its address is right.
func (found findings) referToCopies(copies []twins) {
	for i, f := range found {
		isTwin := slices.ContainsFunc(copies, func(t twins) bool { return t[0].isAt(f.Node) || t[1].isAt(f.Node) })
		if isTwin && f.Do == advice.RestoreAddress.String() {
			found[i].Do = "first follow the advice about this server's copy below; if this problem remains, " + f.Do
		}
	}
}

// checkCopies reports the result of [Deployment.findCopies].
func checkCopies(copies []twins) (found findings) {
	for _, t := range copies {
		found.add("copy", Problem, t.String(), copyWhy, t.remedy())
	}
	return found
}

// RefuseCopies returns an error if a node has a running copy, or if ctx is done before that has been ruled out. A
// change that is meant for a clone would then reach the original's nodes. It writes nothing, and after an error, d is
// read-only; see [members.Group.MakeReadOnly].
func (d *Deployment) RefuseCopies(ctx context.Context) error {
	err := cmp.Or(d.copyError(ctx), context.Cause(ctx))
	if err != nil {
		d.group.MakeReadOnly()
	}
	return err
}

// copyError returns an error if it finds a running copy of a node.
func (d *Deployment) copyError(ctx context.Context) error {
	if copies := d.findCopies(ctx, d.readAddresses(ctx)); len(copies) > 0 {
		return fmt.Errorf("%v: %v", copies[0], copies[0].remedy())
	}
	return nil
}

// findCopies returns the copies among all. It reads them a second time, because a server that restarts between the
// reads of two of its addresses also shows two run IDs.
func (d *Deployment) findCopies(ctx context.Context, all []endpoint) []twins {
	suspects := copiesAmong(all)
	if len(suspects) == 0 {
		return nil
	}

	answered := slices.DeleteFunc(slices.Clone(all), func(e endpoint) bool { return e.err != nil })
	return slices.DeleteFunc(copiesAmong(d.readEndpoints(ctx, answered)), func(t twins) bool {
		return !slices.ContainsFunc(suspects, func(earlier twins) bool { return earlier.runIDs() == t.runIDs() })
	})
}

func (t twins) runIDs() [2]string { return [2]string{t[0].info["run_id"], t[1].info["run_id"]} }

// copiesAmong returns the twins that neither a failover nor a replacement explains. The given addresses must come
// first in all.
func copiesAmong(all []endpoint) (copies []twins) {
	var replacements []twins
	replaced := make(map[string]bool) // by ID
	for _, t := range twinsAmong(all) {
		switch {
		case t[0].isInFailoverWith(t[1]) || t[1].isInFailoverWith(t[0]):
		case t[0].wasReplacedBy(t[1]) || t[1].wasReplacedBy(t[0]):
			replacements = append(replacements, t)
			replaced[t[0].ID] = true
		default:
			copies = append(copies, t)
		}
	}

	// A replaced server cannot vote, because the other nodes know its successor (R2). But the former servers of most
	// nodes form a majority that knows of no successors, as does a clone from before the nodes were replaced.
	if len(replacements) > 0 && 2*len(replaced) > len(replacements[0][0].Conf.Nodes) {
		copies = append(copies, replacements...)
	}
	return copies
}

// twinsAmong returns all twins. A server with several addresses appears under the first.
func twinsAmong(all []endpoint) (found []twins) {
	var masters []endpoint
	for i, e := range all {
		isMaster := e.Conf != nil && e.info["role"] == "master" && e.info["run_id"] != ""
		isAlias := func(other endpoint) bool { return other.ID == e.ID && other.info["run_id"] == e.info["run_id"] }
		if !isMaster || slices.ContainsFunc(masters, isAlias) {
			continue
		}

		for _, later := range all[i+1:] {
			if isAlias(later) {
				e.aliases = append(e.aliases, later.addr)
			}
		}
		for _, earlier := range masters {
			if earlier.ID == e.ID {
				found = append(found, twins{earlier, e})
			}
		}
		masters = append(masters, e)
	}
	return found
}

// wasReplacedBy reports whether other has taken over from e. That does not hold for a server at a given address,
// because it would take over in turn.
func (e endpoint) wasReplacedBy(other endpoint) bool {
	return e.Generation < other.Generation && !e.isGiven()
}

// isInFailoverWith reports whether e and other may be the two masters of a failover, of which e cannot vote for
// lack of replicas (R12). At a given address, such a server may also be a clone's only one, so that takes proof.
func (e endpoint) isInFailoverWith(other endpoint) bool {
	if e.onlineReplicas() >= schema.Confirmers(e.Replicas) {
		return false
	}
	return !e.isGiven() || e.wasPromotedFrom(other) || other.wasPromotedFrom(e)
}

// onlineReplicas counts the replicas that can confirm writes, as lua/server.lua does.
func (e endpoint) onlineReplicas() (count int) {
	const maxLag = 2 // in seconds
	for _, replica := range e.info.Replicas() {
		if replica["state"] == "online" && replica.Number("lag") <= maxLag {
			count++
		}
	}
	return count
}

// wasPromotedFrom reports whether e has been a replica of master. Since Redis 7, a server also inherits a
// replication ID from an RDB file, but it has then received nothing by replication.
func (e endpoint) wasPromotedFrom(master endpoint) bool {
	continues := e.info["master_replid2"] != "" && e.info["master_replid2"] == master.info["master_replid"]
	return continues && e.info["total_net_repl_input_bytes"] != "0"
}
