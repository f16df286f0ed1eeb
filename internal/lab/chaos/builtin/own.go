package builtin

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file prepares and ends a run on the user's own nodes, which other clients may depend on.

// readSettings replaces MaxTTL and Deployment with what the nodes store, if they store anything.
func (r *run) readSettings(ctx context.Context) error {
	d, err := inspect.Open(r.Existing.Addrs, redlock.Config{})
	if err != nil {
		return err
	}
	defer d.Close()

	stored, used := d.StoredSettings(ctx)
	if !used {
		return nil
	}
	if r.Deployment != "" && r.Deployment != stored.Deployment {
		return fmt.Errorf("these nodes belong to the deployment %q, not %q", stored.Deployment, r.Deployment)
	}

	r.MaxTTL = stored.MaxTTL
	r.Deployment = stored.Deployment
	r.stored = &stored
	return nil
}

// awaitAllNodes returns once every node grants locks. If one does not before ctx is done, a fault of
// a minority could take the majority down, so the run must not start.
func (r *run) awaitAllNodes(ctx context.Context, locker *redlock.Locker) (why error) {
	for {
		health, _ := locker.Check(ctx)
		if health.Granting() == len(health.Nodes) && ctx.Err() == nil {
			return nil
		}
		for _, n := range health.Nodes {
			if n.Err != nil && (why == nil || ctx.Err() == nil) {
				why = fmt.Errorf("refusing to inject faults while %s is not granting locks: %w", n.Addr, n.Err)
			}
		}

		if !timing.Sleep(ctx, 200*time.Millisecond) {
			if why == nil {
				return ctx.Err()
			}
			return why
		}
	}
}

// checkRestored says which nodes grant no locks at the end of the run. It uses a new locker, because one
// that has seen a node fail repeats that error until its next probe.
func (r *run) checkRestored(ctx context.Context, observer task) {
	locker, err := observer.dial(nil)
	if err != nil {
		r.Hint("could not check the nodes at the end of the run: %v", err)
		return
	}
	defer locker.Close()

	health, _ := locker.Check(ctx) // health is complete even without a majority
	for i, n := range health.Nodes {
		switch {
		case n.Err != nil && n.Wait > 0:
			r.Say("node %d (%s) is running, and its restart wait ends in %s", i+1, n.Addr, report.Short(n.Wait))
		case n.Err != nil:
			r.Hint("at the end of the run, node %d (%s) is not granting locks: %v", i+1, n.Addr, n.Err)
		}
	}
}
