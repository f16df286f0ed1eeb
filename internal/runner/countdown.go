package runner

import (
	"fmt"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file decides when a command is sent which signal, as its lease runs out.

const (
	shortestTTL = 500 * time.Millisecond
	// longestSleep is the maximum duration of a timer. Timers do not run while the machine is
	// suspended, so after a resume, a longer timer would be too slow to notice that the lease has
	// expired.
	longestSleep = 250 * time.Millisecond
)

// countdown decides what to do with a command whose lease is about to expire. It never reads a clock.
type countdown struct {
	steps []step
	asked bool    // the command was asked to exit; this cannot be undone
	end   instant // when the lease expires; once asked is set, renewals no longer postpone it
}

// step is a signal to send to the command when the lease's remaining time drops to left.
type step struct {
	left   time.Duration
	signal syscall.Signal // 0 means only log a message
}

// killMargin returns how long before the end of the window SIGKILL is sent. It adds to the window's
// own margin, so the signal has up to half a second to take effect.
func killMargin(ttl time.Duration) time.Duration { return min(ttl/10, 250*time.Millisecond) }

// newSteps returns the steps for terminating the command, in order.
func newSteps(spec Spec, cfg redlock.Config) ([]step, error) {
	margin := killMargin(cfg.TTL)
	grace := cfg.TTL / 5
	if spec.KillAfter > 0 {
		grace = spec.KillAfter
	}

	// A lease's window is shorter than its TTL, to allow for clock drift. The first signal is due no
	// earlier than two fifths of the way through the TTL; see renewEvery.
	drift := clock.Drift(cfg.TTL) - clock.Drift(0)
	longest := cfg.TTL*3/5 - drift - min(cfg.TTL*3/20, 750*time.Millisecond)
	first := margin + grace

	switch {
	case cfg.TTL < shortestTTL:
		return nil, fmt.Errorf("a TTL of %v is too short to terminate the command before its lease expires: use at least %v", cfg.TTL, shortestTTL)
	case grace > longest:
		return nil, fmt.Errorf("--kill-after %v is too long for a TTL of %v: use at most %v, or a longer TTL", grace, cfg.TTL, longest)
	case cfg.MaxHold > 0 && cfg.MaxHold <= first:
		return nil, fmt.Errorf("--max-hold %v is too short: use more than %v, the time needed to terminate the command, or a shorter --ttl", cfg.MaxHold, first)
	case spec.Signal == 0:
		return []step{{}}, nil
	case spec.KillAfter < 0:
		return []step{{first, spec.Signal}}, nil
	}
	return []step{{first, spec.Signal}, {margin, unix.SIGKILL}}, nil
}

// stepsForShorterTTL returns the steps for a lease with the given TTL. It returns false if the steps
// for cfg should be kept, either because ttl is not shorter than cfg.TTL or because it leaves too
// little time to terminate a command.
func stepsForShorterTTL(spec Spec, cfg redlock.Config, ttl time.Duration) (_ []step, ok bool) {
	if ttl >= cfg.TTL {
		return nil, false
	}

	cfg.TTL = ttl
	spec.KillAfter = min(spec.KillAfter, ttl/5)
	steps, err := newSteps(spec, cfg)
	return steps, err == nil
}

// next takes the lease's remaining time, and returns either the step that is due or how long to sleep
// until the next one.
func (c *countdown) next(now instant, left time.Duration) (due *step, wait time.Duration) {
	if !c.asked || left < c.end.until(now) {
		c.end = now.add(left)
	}
	if len(c.steps) == 0 {
		return nil, time.Hour
	}

	s := c.steps[0]
	if wait := c.end.until(now) - s.left; wait > 0 {
		return nil, wait
	}
	c.steps = c.steps[1:]
	c.asked = s.signal != 0
	return &s, 0
}

// order returns the deadlines for the watchdog. Once this process has decided to terminate the
// command, the first signal is due immediately. Future steps are delayed by slack, so that the
// watchdog acts on its own only if this process is stopped or running late.
func (c *countdown) order(now instant, slack time.Duration) (o order) {
	if c.asked {
		o.Ask = now
	}
	for i, s := range c.steps {
		switch at := c.end.add(slack - s.left); {
		case s.signal == 0:
		case i == 0 && !c.asked:
			o.Ask = at
		default:
			o.Kill = at
		}
	}
	return o
}
