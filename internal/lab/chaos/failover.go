package chaos

import (
	"context"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/failover"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file implements the planned-failover fault, which runs the code of redlock failover.

// handoff describes a planned failover. It is zero if the failover did not pause writes.
type handoff struct {
	history.Span // from pausing the old master until the new one has replaced it
	// waits is set if the new master has a restart wait, because the failover could not prove that it
	// has every write.
	waits bool
}

// FailOver replaces the master as redlock failover does. It retries attempts that changed nothing.
func (r *Run) FailOver(ctx context.Context) error {
	group, _ := access.GroupAt(r.Bed.AdminAddrs()[0]) // Only the Sentinel layout supports this fault.
	return testbed.Patiently(ctx, func(ctx context.Context) error {
		return r.tryFailover(ctx, failover.Config{Group: group})
	})
}

// tryFailover makes one attempt, and records its handoff. It returns an error only if nothing has changed.
func (r *Run) tryFailover(ctx context.Context, cfg failover.Config) error {
	var h handoff
	asked := false
	cfg.Progress = func(step failover.Step, _ string) {
		switch step {
		case failover.Checked:
			h.From = r.Now()
		case failover.Asked:
			asked = true
		case failover.Inherited:
			h.Until = r.Now()
		}
	}

	result, err := failover.Run(ctx, cfg)
	if err != nil {
		r.Say("planned-failover: %v", err)
		h.Until = r.Now()
		h.waits = true
	} else {
		r.Say("planned-failover: writes were paused for %.0fms, and none were lost", result.Pause)
	}
	if !asked {
		return err
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.handoff = h
	return nil
}

// planned corrects f, the record of a completed planned failover. The checks allow no outage while the
// command waits for the Sentinels, and no restart wait if it proved that none is needed. mu must be
// held.
func (r *Run) planned(f history.Fault) history.Fault {
	h := r.handoff
	f.Begin = h.From
	f.Active = h.From
	f.Ending = h.Until
	f.Recovered = h.Until + Grace
	f.Failover = h.Until - h.From
	if h.waits {
		f.Recovered += r.RestartWait()
	}
	return f
}
