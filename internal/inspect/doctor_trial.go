package inspect

import (
	"context"
	"errors"
	"slices"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains doctor's last check, in which a new client acquires a lock. The other checks look for
// known causes, whereas this one fails whatever the cause is.

// trials is how often the client tries, so that a single late reply is not reported as a problem.
const trials = 3

// checkLocking reports a problem if a new client cannot acquire a lock. all is the result of checking the nodes.
func (d *Deployment) checkLocking(ctx context.Context, all []members.Health) (found findings) {
	if slices.ContainsFunc(all, lacksOwnKeys) {
		return nil // No key is known that this user may lock.
	}
	if err := d.tryLock(ctx); err != nil {
		found.add("lock", Problem, "a new client cannot acquire a lock: "+err.Error(), "", advice.CheckLockError)
	}
	return found
}

// lacksOwnKeys reports whether the Redis user is denied this library's own keys, which Plain mode tolerates.
func lacksOwnKeys(h members.Health) bool {
	return slices.ContainsFunc(h.Warnings, func(w *nodeerr.Error) bool { return w.Code == nodeerr.Forbidden })
}

// tryLock acquires and releases the operators' lock, which is the only one that no application uses.
func (d *Deployment) tryLock(ctx context.Context) error {
	l, err := d.Dial()
	if err != nil {
		return err
	}
	defer l.Close()

	for range trials {
		var lease *redlock.Lease
		lease, err = l.TryLock(ctx, schema.ChangeKey)
		switch {
		case err == nil:
			return lease.Unlock(ctx)
		case errors.Is(err, redlock.ErrHeld): // Another operator has acquired it.
			return nil
		}
	}
	return err
}
