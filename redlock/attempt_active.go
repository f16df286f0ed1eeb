package redlock

import (
	"maps"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file tracks the active attempts, and runs the timer that new ones share.

// sharedTimerDelay is the longest that a new attempt relies on the shared timer.
const sharedTimerDelay = 100 * time.Millisecond

// activeAttempts is the set of attempts that have not finished. All fields are guarded by the
// core's mu.
//
// Most locks are released long before their first timeout or renewal is due. Young attempts
// therefore share a single timer, and only those still active when it fires get their own. This
// saves a short-lived lock two allocations, plus the cost of starting and stopping a runtime timer.
type activeAttempts struct {
	young, old map[*attempt]struct{}
	timer      *time.Timer   // calls promoteYoung; nil before the first attempt
	due        time.Duration // monotonic time at which timer fires; 0 if it is stopped
}

func newActiveAttempts() activeAttempts {
	return activeAttempts{young: make(map[*attempt]struct{}), old: make(map[*attempt]struct{})}
}

func (s *activeAttempts) len() int { return len(s.young) + len(s.old) }

// addActiveLocked registers a new attempt, and returns the time at which the shared timer will
// fire.
func (c *core) addActiveLocked(a *attempt) (due time.Duration) {
	s := &c.active
	s.young[a] = struct{}{}
	if s.due != 0 {
		return s.due
	}

	s.due = clock.Now().Mono() + sharedTimerDelay
	if s.timer == nil {
		s.timer = time.AfterFunc(sharedTimerDelay, c.promoteYoung)
	} else {
		s.timer.Reset(sharedTimerDelay)
	}
	return s.due
}

// removeActive unregisters a finished attempt.
func (c *core) removeActive(a *attempt) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.active.young, a)
	delete(c.active.old, a)
}

// attempts returns the active attempts.
func (c *core) attempts() []*attempt {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := slices.AppendSeq(make([]*attempt, 0, c.active.len()), maps.Keys(c.active.young))
	return slices.AppendSeq(all, maps.Keys(c.active.old))
}

// promoteYoung gives each young attempt its own timer. It never runs user code, so one attempt
// cannot delay the timers of the others.
func (c *core) promoteYoung() {
	s := &c.active
	c.mu.Lock()
	young := slices.Collect(maps.Keys(s.young))
	maps.Copy(s.old, s.young)
	clear(s.young)
	s.due = 0
	c.mu.Unlock()

	for _, a := range young {
		a.mu.Lock()
		a.schedule(clock.Now()) // a.due has passed, so this arms the attempt's own timer.
		a.mu.Unlock()
	}
}
