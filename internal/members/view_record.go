package members

import (
	"cmp"
	"time"

	"github.com/quorumlock/quorumlock/clock"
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
