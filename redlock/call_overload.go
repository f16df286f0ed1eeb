package redlock

import (
	"context"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file makes calls pause while the nodes are overloaded, so that renewals, releases and handoffs get
// through. Package node decides for how long; see its overload.go.

// awaitTurn is like [concurrencyLimiter.await], but also waits for the end of this process's pause.
func (c *call) awaitTurn(ctx context.Context, options grantOptions) (hasPermit bool, why *failure) {
	l := c.locker
	for {
		hasPermit, why = l.limiter.await(ctx, c, options)
		if !hasPermit { // The call has failed, or is too urgent to wait.
			return false, why
		}

		// The pause comes last, because the wait for a permit often ends with a late reply.
		if !c.pauses || c.pauseEnd() <= clock.Now().Mono() {
			return true, nil
		}
		l.limiter.release()

		if !c.pause(ctx) {
			return false, paused
		}
		if l.limiter.tryPermit() {
			return true, nil
		}
	}
}

// pauseEnd returns the monotonic time at which the call may start its next round. A call with a limit of its own
// leaves half of that for the round.
func (c *call) pauseEnd() time.Duration {
	end := c.locker.group.Members.Load().NextGrant()
	if c.slowLimit != 0 {
		end = min(end, c.began.Mono()+c.slowLimit/2)
	}
	return end
}

// pause sleeps until the current pause is over, or the key has been reserved for this process. It does not wait for
// a pause that begins meanwhile, because urgent calls could keep starting new ones. It returns false if ctx is
// canceled or the Locker is closed first.
func (c *call) pause(ctx context.Context) bool {
	l := c.locker
	for end := c.pauseEnd(); end != 0; end = min(end, c.pauseEnd()) {
		left := end - clock.Now().Mono()
		if left <= 0 {
			break
		}

		ended, isNeeded := c.beginPause(left)
		if !isNeeded {
			break
		}
		select {
		case <-time.After(left):
		case <-ended:
		case <-c.waiter.wake:
		case <-ctx.Done():
			return false
		case <-l.open.Done():
			return false
		}
	}
	return true
}

// beginPause prepares the call to sleep for left, and returns a channel that is closed if the pause ends early.
func (c *call) beginPause(left time.Duration) (ended <-chan struct{}, isNeeded bool) {
	l := c.locker
	c.yieldAdmission()

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.pauseEnded == nil {
		l.pauseEnded = make(chan struct{})
	}
	if !c.queues() {
		return l.pauseEnded, true
	}

	if !c.params.Fenced {
		c.waiter.queue.endTurnLocked(left)
	}
	isServed := c.waiter.handed != nil // Another round has won it a semaphore's slot.
	return l.pauseEnded, !isServed && !c.waiter.watchReservation()
}

// PauseEnded wakes the calls that are pausing. It implements [node.Listener].
func (c listener) PauseEnded() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pauseEnded != nil {
		close(c.pauseEnded)
		c.pauseEnded = nil
	}
}

// paused is the failure of a call that is interrupted during a pause.
var paused = &failure{cause: errPaused}
