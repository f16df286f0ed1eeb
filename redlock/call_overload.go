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
		if c.pauseLeft() <= 0 {
			return true, nil
		}
		l.limiter.release()

		if !c.pause(ctx) {
			return false, paused
		}
	}
}

// pauseLeft returns how much longer the call should wait before its next round. A call with a limit of its own
// leaves half of that for the round.
func (c *call) pauseLeft() time.Duration {
	until := c.locker.group.Members.Load().NextGrant()
	if until == 0 {
		return 0
	}
	if c.slowLimit != 0 {
		until = min(until, c.began.Mono()+c.slowLimit/2)
	}
	return until - clock.Now().Mono()
}

// pause sleeps until the pause may be over, or the key may have been reserved for this process. It returns false if
// ctx is canceled or the Locker is closed first.
func (c *call) pause(ctx context.Context) bool {
	l := c.locker
	c.yieldAdmission()

	l.mu.Lock()
	if l.pauseEnded == nil {
		l.pauseEnded = make(chan struct{})
	}
	ended := l.pauseEnded
	isReserved := c.queues() && c.waiter.watchReservation()
	if c.queues() && !c.params.Fenced {
		c.waiter.queue.endTurnLocked(c.pauseLeft())
	}
	l.mu.Unlock()
	if isReserved {
		return true
	}

	select {
	case <-time.After(c.pauseLeft()):
	case <-ended:
	case <-c.waiter.wake:
	case <-ctx.Done():
		return false
	case <-l.open.Done():
		return false
	}
	return true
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
