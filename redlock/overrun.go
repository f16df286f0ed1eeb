package redlock

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file detects work that has outlived its lease.

// promptReturn is the longest overrun that is not reported. MaxHold and Close release a key at the
// moment they cancel its context, so even a function that returns immediately is slightly late.
const promptReturn = 10 * time.Millisecond

// reportOverrun notifies the logger and the observer if another client could have acquired the key
// before the holder's function returned.
func (lease *Lease) reportOverrun(by time.Duration) {
	if by <= promptReturn {
		return
	}
	lease.attempt.locker.cfg.Logger.Warn("redlock: work outlived its lease",
		"key", lease.Key(), "fence", lease.fence, "overrun", by.Round(time.Millisecond),
		"advice", "another holder may have worked at the same time: check the data, and make the work stop when its context is canceled")
	if r := lease.record; r != nil && r.observer.Overran != nil {
		r.observer.Overran(r.ctx, Overrun{Key: lease.Key(), By: by})
	}
}

// overrun returns for how long other clients may have been able to acquire the key. The result is not
// positive if the key is still locked, or if the holder ended the lease itself.
func (lease *Lease) overrun() time.Duration {
	a := lease.attempt
	now := a.lockNow()
	defer a.unlockMu()
	hasEnded := lease.errAt(now) != nil
	wasRevoked := hasEnded && a.hasHolder(lease) && a.extends != nil && a.extends.revokedAt != clock.Instant{}
	if !wasRevoked {
		return 0
	}
	renewed := a.machine.Renewed()
	sinceExpiry := now.Sub(renewed) - a.renewalTTL(renewed)
	if a.extends.failed.blocksMajority(isRefusal) {
		// After data loss or a forced unlock, even a job's key stays locked only for a restart wait.
		sinceExpiry = max(sinceExpiry, now.Sub(renewed)-a.members.RestartWait())
	}
	// If the release had not arrived, the outage would have been detected by then.
	detectedBy := a.extends.revokedAt.Mono() + 4*a.locker.cfg.NodeTimeout
	switch {
	case a.extends.failed.blocksMajority(hasFreedKey):
		return now.Sub(renewed)
	case a.locker.limiter.hasOutageSince(detectedBy): // The release has not arrived, or the nodes grant no locks.
		return sinceExpiry
	case a.ending == leaveKeys, a.extends.failed.blocksMajority(isForced):
		return sinceExpiry
	}
	return max(sinceExpiry, now.Sub(a.extends.revokedAt))
}

// blocksMajority reports whether every majority includes a node whose reply matches. f may be nil.
func (f *failure) blocksMajority(matches func(protocol.Reply) bool) bool {
	return f != nil && !f.members.Rule.Won(^f.nodes(matches))
}

// isRefusal reports whether a renewal found its key missing, revoked or with another holder.
func isRefusal(r protocol.Reply) bool { return r.Vote == protocol.Refused }

// isForced reports whether a forced unlock keeps the key locked on a node, even after a release.
func isForced(r protocol.Reply) bool { return isRefusal(r) && r.Value.Forced() }

// hasFreedKey is like isRefusal, for a node that had no reason to keep the key from other clients.
func hasFreedKey(r protocol.Reply) bool { return isRefusal(r) && r.Err == nil && !r.Value.Forced() }

// unnoticedOverrun is like overrun for a lease that seemed valid until its release found the keys gone.
func (lease *Lease) unnoticedOverrun() time.Duration {
	a := lease.attempt
	now := a.lockNow()
	defer a.unlockMu()
	if a.machine.State != protocol.Unlocked || a.locker.limiter.hasOutage() {
		return 0
	}
	return now.Sub(a.machine.Renewed()) - a.machine.Newest().Age(now)
}
