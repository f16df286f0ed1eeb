package command

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
)

// This file repeats a command without faults, for a verdict that depends on what it prints then. An audit
// begins with such a run, so only a single run ever needs this.

// longestBaseline limits the run without faults, unless the command is known to need longer. It is
// the default timeout of go test.
const longestBaseline = 10 * time.Minute

// needsBaseline reports whether only a run without faults can tell if the errors of CheckHeld are intended.
func (e *evidence) needsBaseline() bool {
	isUndecided := e.baseline == nil && e.digest.unlocked.count > 0 && !e.failedOnUnlockedAccess()
	return isUndecided && e.injected > 0 && !e.interrupted && !e.diskFailed
}

// runBaseline runs the command on new nodes without faults. It returns nil if that run stopped early.
func (c *run) runBaseline(ctx context.Context) *Tested {
	c.Hint("CheckHeld reported unlocked access; running the command again, to see whether that also happens without faults")

	var finishedIn time.Duration
	if !c.result.Terminated {
		finishedIn = c.exited.Sub(c.Start)
	}

	cfg := c.requested
	cfg.Preset, _ = chaos.Find("no-faults") // always exists
	cfg.Faults, cfg.Keys = nil, nil
	cfg.Duration = baselineDuration(cfg.Duration, finishedIn)
	cfg.Dir = filepath.Join(cfg.Dir, cfg.Preset.Name)
	cfg.Notify = func(chaos.Event) {}

	var r *Report
	err := os.Mkdir(cfg.Dir, 0o777)
	if err == nil {
		r, err = Run(ctx, cfg, nil)
	}

	switch {
	case ctx.Err() != nil:
		return nil
	case err != nil:
		c.Hint("the run without faults did not work: %v", err)
		return nil
	case r.Tested.Terminated && (!c.result.Terminated || r.Tested.FirstLock == 0):
		// It may not have reached the test that provokes the error.
		c.Hint("the command did not finish without faults; see %s", cfg.Dir)
		return nil
	case !r.Tested.Succeeded && !r.Tested.Terminated:
		c.Hint("the command did not succeed without faults; see %s", cfg.Dir)
		return nil
	}
	return r.Tested
}

// baselineDuration returns the limit for the run without faults. requested is the --duration, if any. finishedIn
// is how long the command took under faults, or 0 if it had to be terminated.
func baselineDuration(requested, finishedIn time.Duration) time.Duration {
	limit := max(longestBaseline, 2*finishedIn)
	return min(cmp.Or(requested, limit), limit)
}
