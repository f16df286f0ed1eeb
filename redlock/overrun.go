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
	switch {
	case a.locker.limiter.hasOutage(): // The release has not arrived, or the nodes grant no locks.
		return sinceExpiry
	case a.extends.failed.foundKeyFree():
		return now.Sub(renewed)
	case a.ending == leaveKeys:
		return sinceExpiry
	}
	return max(sinceExpiry, now.Sub(a.extends.revokedAt))
}

// foundKeyFree reports whether f is the failure of a renewal whose key was missing or had another
// holder, on nodes that had no reason to keep it from other clients. f may be nil.
func (f *failure) foundKeyFree() bool {
	if f == nil {
		return false
	}
	free := f.nodes(func(r protocol.Reply) bool { return r.Vote == protocol.Refused && r.Err == nil && !r.Value.Forced() })
	return !f.members.Rule.Won(^free)
}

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
