package redlock

import (
	"context"
	"runtime"
	"time"
)

// maxAdmitted limits the number of calls that have started but have not yet returned or gone to
// sleep. It equals the size of the largest batch sent to a node.
const maxAdmitted = 2048

// admission implements admission control for calls. It is a FIFO semaphore that holds one element
// per admitted call. A call gives up its slot when it returns, or when it has to wait for a holder.
//
// During a burst, excess calls block here before they allocate memory or grow their stacks.
// Blocking also keeps them out of the scheduler's run queue. Otherwise the goroutine that reads
// renewal replies could be scheduled behind 100,000 callers, and leases would be lost.
type admission chan struct{}

func newAdmission() admission { return make(admission, maxAdmitted) }

// admit blocks until the call is admitted, and returns false if ctx is canceled or limit elapses first. A limit
// of 0 means none. It need not watch for Close, which makes the admitted calls return and thereby unblocks the rest.
func (gate admission) admit(ctx context.Context, limit time.Duration) bool {
	done := ctx.Done()
	if done == nil && limit == 0 {
		gate <- struct{}{}
		return true
	}
	select {
	case gate <- struct{}{}:
		return true
	default: // Only calls that must block pay for the more expensive select below.
	}

	var late <-chan time.Time
	if limit != 0 {
		late = time.After(limit)
	}
	select {
	case gate <- struct{}{}:
		return true
	case <-late:
		return false
	case <-done:
		return false
	}
}

// releaseAdmission gives up the call's admission slot, if it still holds one.
func (c *call) releaseAdmission() {
	if c.gate != nil {
		<-c.gate
		c.gate = nil
	}
}

// yieldAdmission gives up the call's admission slot before the call sleeps, yielding to the
// scheduler first. Without the yield, calls that find their key held would free their slots so
// quickly that the gate would never fill, and the entire burst would be scheduled ahead of the
// renewal replies.
func (c *call) yieldAdmission() {
	if c.gate != nil {
		runtime.Gosched()
		c.releaseAdmission()
	}
}
