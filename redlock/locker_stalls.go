package redlock

import (
	"runtime"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// watchInterval is the period of watch, which runs only while there are active attempts, waiting
// calls, a recent call or stall, or a logged outage that has not ended.
const watchInterval = 250 * time.Millisecond

// beginWatch starts running watch periodically, unless it is running. mu must be held.
func (c *core) beginWatch() {
	if c.watching {
		return
	}
	c.watching = true
	c.watchedAt = clock.Now()
	c.scheduleWatch()
}

// scheduleWatch starts the timer of the next watch. Its lateness shows whether this process is stalled.
func (c *core) scheduleWatch() {
	c.lag.Expect(clock.Now().Mono() + watchInterval)
	time.AfterFunc(watchInterval, c.watch)
}

// watch reports calls that have been waiting for a long time, and examines every lease after a
// clock jump. That is needed because timers stop while the machine is suspended, whereas
// leases continue to expire (R8). It also measures how late it runs, so that errors can blame a
// stalled process rather than the nodes.
func (c *core) watch() {
	c.mu.Lock()
	now := clock.Now()
	jumped := now.Jump(c.watchedAt) >= time.Millisecond
	c.watchedAt = now
	c.mu.Unlock()
	if jumped {
		for _, a := range c.attempts() {
			a.tick()
		}
	}

	// A timer's goroutine jumps the run queue. To be as late as one that reads a reply, go to the end.
	runtime.Gosched()
	c.lag.Fired(clock.Now().Mono())

	c.mu.Lock()
	reports := c.waitReports(now)
	awaitsEndOfOutage := c.waitLog.outage != "" && !c.isClosed()
	// While this process is starved, its probes time out too. The stall must not be forgotten meanwhile.
	isStalled := c.lag.Recent(now.Mono()) > 0 && !c.isClosed()
	c.watching = c.active.len() > 0 || len(c.queues) > 0 || awaitsEndOfOutage || isStalled
	if c.watching {
		c.scheduleWatch()
	}
	c.mu.Unlock()

	for _, report := range reports {
		report()
	}
}

// yielder periodically releases the core's mu during a long loop. Such a loop can run for 100,000
// iterations, and would otherwise block every call until it finished.
type yielder struct {
	core  *core
	steps int
}

// step briefly unlocks mu on every 256th call. mu must be held.
func (y *yielder) step() {
	y.steps++
	if y.steps%256 == 0 {
		mu := &y.core.mu
		mu.Unlock() // sync.Mutex hands off to any goroutine that has waited over a millisecond.
		mu.Lock()
	}
}

// eachQueue iterates over all queues, possibly including some that are added during the iteration.
// mu must be held, and may be released temporarily between queues.
func (c *core) eachQueue(yield func(*localQueue) bool) {
	y := yielder{core: c}
	for _, q := range c.queues {
		if !yield(q) {
			return
		}
		y.step()
	}
}
