package members

import (
	"cmp"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file records observations in a [view]. The next step draws the conclusions.

// A report is a node's info, and how it was obtained.
type report struct {
	index  int
	info   Info
	sent   clock.Instant // when it was requested
	dialed time.Duration // when the dial of its connection began, in monotonic time
	dials  int64         // the node's number of dials so far
}

// overtook reports whether the recorded info is newer than one that was requested at sent. This can happen when
// a reply sits unread in a stopped process while a reply on another connection overtakes it.
func (o observedState) overtook(info Info, sent clock.Instant) bool {
	// An earlier timestamp alone proves nothing, because the server's clock may have been set back.
	earlierOnServer := info.Run == o.info.Run && info.Clock < o.info.Clock
	return earlierOnServer && sent.Mono() <= o.askedAt.Mono()
}

// recordInfo records a node's newest info. conf is the client's configuration.
func (v *view) recordInfo(now clock.Instant, conf *Configuration, r report) {
	o, info := &v.observed[r.index], r.info
	info.Flushed = info.wasFlushedSince(o.info)
	o.recordSighting(r.sent, info.servers.name == o.info.servers.name, r.dials)
	o.info = info
	o.lastConf = cmp.Or(info.Conf, o.lastConf)
	o.askedAt = r.sent
	o.dialedAt = r.dialed
	o.compareGeneration(now, *v.generations) // Members are assigned before generations are merged.
	if info.mayBeOldMaster() {
		v.emit(useOwnAddr, r.index) // Only the node's own address follows a failover.
	}
	// If a former master replies as a replica, a failover is under way, and its address is not a mistake.
	o.wasMaster = o.wasMaster || info.Role == "master"

	isOurDeployment := conf.OtherDeployment(info) == nil
	if isOurDeployment {
		v.answeredAt = r.sent // The client follows another deployment only once its own has been silent.
		v.unsaved = v.unsaved.learn(info)
	}
	v.responded = v.responded.With(r.index)
}

// recordUnchanged treats a node's last info as if it had been requested at sent, so that it does not become
// stale. It ignores a recheck that is older than that info.
func (v *view) recordUnchanged(index int, sent clock.Instant) {
	if o := &v.observed[index]; sent.Mono() > o.askedAt.Mono() {
		o.askedAt = sent
		v.answeredAt = sent
	}
}

// recordServers records a value of quorumlock:servers that has arrived with a vote. It also updates the node's
// last info, unless that is newer or comes from another server.
func (v *view) recordServers(index int, value string) {
	o, record := &v.observed[index], parseServersRecord(value)
	o.heard = record.Newest
	if record.follows(o.info.servers) {
		o.info.Servers = value
		o.info.servers = record
	} else if value != o.info.Servers {
		v.emit(askInfo, index)
	}
}

// recordFailure records that a node is unavailable. It keeps its last info.
func (v *view) recordFailure(now clock.Instant, index int) {
	v.responded = v.responded.With(index)
	v.observed[index].failedAt = now
}

// recordClockStep keeps a node from granting locks for one restart wait, because its keys may have expired early (A2).
func (v *view) recordClockStep(now clock.Instant, index int, restartWait time.Duration) {
	v.observed[index].steadyAt = now.Add(restartWait)
}

// cleanChecks is the number of consecutive passing checks that are disregarded after an address has
// routed to multiple servers. The address is trusted again if the next check also passes. An address
// that passed a check earlier needs only one passing check.
const cleanChecks = 10

// recordAddressCheck records the result of [Group.SeveralServers]. It returns the reason that the address cannot
// be trusted yet, or nil.
func (v *view) recordAddressCheck(index int, several *nodeerr.Error) *nodeerr.Error {
	o := &v.observed[index]
	switch {
	case several != nil:
		o.severalErr = several
		o.checksLeft = cleanChecks
	case o.passedCheck || o.checksLeft == 0:
		o.severalErr = nil
		o.passedCheck = true
	default:
		o.checksLeft--
	}
	return o.severalErr
}

// admitConnection reports whether a node may use a new connection, and if so, records whether that is a fallback.
// A node has several connections, and each may stay with its server long after a later dial has reached another, so
// a fallback is never forgotten.
func (v *view) admitConnection(index int, isFallback bool) bool {
	o := &v.observed[index]
	if isFallback && o.isPinned {
		return false
	}

	o.isFallingBack = isFallback
	o.hasFallenBack = o.hasFallenBack || isFallback
	return true
}

// pin implements [Group.Pin].
func (v *view) pin(alsoGiven quorum.Set) (pinned quorum.Set) {
	for i := range v.observed {
		o := &v.observed[i]
		if isGiven := o.given || alsoGiven.Has(i); isGiven && !o.hasFallenBack {
			o.isPinned = true
			pinned = pinned.With(i)
		}
	}
	return pinned
}

// propose records a configuration that comes from an operator rather than from a node.
func (v *view) propose(conf *Configuration) { v.proposed = conf }

// close keeps the layout from changing.
func (v *view) close() { v.closed = true }
