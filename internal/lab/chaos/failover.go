package chaos

import (
	"context"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/failover"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file is the fault planned-failover: what redlock failover does, and what that may cost.

// handover is what a planned failover has done. Its zero value is one that has not paused writes.
type handover struct {
	history.Span // from the pause of the old master until the new one has taken its place
	// waits says that the new master has a restart wait, as when the machine was too busy for the proof.
	waits bool
}

func isPlannedFailover(f testbed.Fault) bool { return f.Kind == testbed.PlannedFailover }

// FailOver replaces the master as redlock failover does. An attempt that changes nothing is repeated.
func (r *run) FailOver(ctx context.Context) error {
	group, _ := access.GroupAt(r.nodes.AdminAddrs()[0]) // Only the layout Sentinel has this fault.
	return testbed.Patiently(ctx, func(ctx context.Context) error {
		var h handover
		asked := false
		result, err := failover.Run(ctx, failover.Config{Group: group, Progress: func(step failover.Step, _ string) {
			switch step {
			case failover.Checked:
				h.From = r.now()
			case failover.Asked:
				asked = true
			case failover.Inherited:
				h.Until = r.now()
			}
		}})
		if err != nil {
			r.say("planned-failover: %v", err)
			h.Until, h.waits = r.now(), true
		} else {
			r.say("planned-failover: writes were paused for %.0fms, and none were lost", result.Pause)
		}
		if !asked {
			return err
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		r.handover = h
		return nil
	})
}

// planned corrects f, the record of a planned failover that has ended. The time in which the command
// waits for the Sentinels excuses nothing, and a failover with a proof excuses no restart wait. mu must
// be held.
func (r *run) planned(f history.Fault) history.Fault {
	h := r.handover
	f.Begin, f.Active, f.Ending, f.Recovered = h.From, h.From, h.Until, h.Until+grace
	f.Failover = h.Until - h.From
	if h.waits {
		f.Recovered += r.wait()
	}
	return f
}
