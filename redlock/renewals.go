package redlock

import (
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// maxRenewalRate is the number of renewals per second, before jitter, above which a Locker renews its
// leases less often. Frequent renewals help leases through an outage, but without a limit they could
// take up all of the process's time. At this rate, they take about a sixth of a core with three nodes.
const maxRenewalRate = 10_000

// renewalLoad is the number of renewals per hour that a Locker's leases need at the usual interval.
type renewalLoad struct {
	perHour atomic.Int64
	logged  atomic.Bool // whether the warning about maxRenewalRate has been logged
}

// paceRenewals adds the lease to the Locker's renewal load, and lengthens its interval as much as
// maxRenewalRate requires. It runs at each tick and renewal, so a short lease costs nothing. mu must
// be held.
func (a *attempt) paceRenewals() {
	if a.machine.State != protocol.Held || !a.params().Renew {
		return
	}
	l := a.locker
	perHour := a.setRenewalLoad(int64(time.Hour / protocol.RenewalInterval(a.machine.TTL)))
	factor := float64(perHour) / time.Hour.Seconds() / maxRenewalRate
	a.machine.StretchRenewals(factor)
	if factor > 1 && !l.renewals.logged.Swap(true) {
		l.cfg.Logger.Warn("redlock: too many leases to renew ten times per TTL, so they may not survive an outage of half the TTL; lengthen the TTL")
	}
}

// setRenewalLoad sets the lease's part of the Locker's renewal load, and returns the total. mu must
// be held.
func (a *attempt) setRenewalLoad(perHour int64) (total int64) {
	e := a.extendState()
	change := perHour - e.perHour
	e.perHour = perHour
	return a.locker.renewals.perHour.Add(change)
}
