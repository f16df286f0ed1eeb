package redlock

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file simulates the effects of a paused process, which cannot happen in fake time, and exposes
// state that tests cannot observe otherwise.

// StopTimer keeps a lease's timer from firing. The lease must be old enough to have its own.
func StopTimer(lease *Lease) {
	lease.attempt.mu.Lock()
	defer lease.attempt.mu.Unlock()
	lease.attempt.timer.Stop()
}

// RecordStall makes l believe that its process has just been stalled for d.
func RecordStall(l *Locker, d time.Duration) {
	l.mu.Lock() // Otherwise, scheduleWatch could replace the due time before it has fired.
	defer l.mu.Unlock()
	now := clock.Now().Mono()
	l.lag.Expect(now - d)
	l.lag.Fired(now)
}

// RememberedTurns returns the number of keys for which l remembers a turn.
func RememberedTurns(l *Locker) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.recentTurns.newer) + len(l.recentTurns.older)
}

var OneLine = oneLine
