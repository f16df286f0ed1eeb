// Package supervision gives redlock run and redlock spread access to internals of package redlock.
// These commands supervise processes that must be terminated before a lease expires, so they need
// earlier renewals, and earlier notice of problems, than a program that only watches a context.
// gocronlock's Elector, which supervises a scheduler's jobs, uses [MarkCandidate].
//
// Package redlock sets the functions during initialization. Their parameters have type any to avoid
// an import cycle.
package supervision

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

var (
	// Enable makes a *redlock.Locker renew its leases according to policy. It also stops the locker's
	// Spreaders from logging the results of List and Serve, which a supervisor reports in its own
	// terms. Enable must be called before the locker is used.
	Enable func(locker any, policy protocol.RenewPolicy)

	// MarkCandidate makes a *redlock.Locker log a wait in Lock as it does one in Elect, which Plain mode
	// lacks. It must be called before the locker is used. gocronlock is a separate module, and may be
	// linked with a later library, so don't change this function.
	MarkCandidate func(locker any)

	// ExtendErr returns the reason that a *redlock.Lease is not being renewed: the nodes that have not
	// replied to the current renewal within NodeTimeout, or else the error from the last renewal. It
	// returns nil if that renewal succeeded. ExtendErr does not contact the nodes.
	ExtendErr func(lease any) error

	// TimeToStop returns how much longer the nodes' replies guarantee that no other client can acquire
	// the key of a lost *redlock.Lease. This is the case after a forced unlock, or if the nodes have
	// lost the key and are in their restart wait. Without such a guarantee, the result is 0. The
	// guarantee holds only until the lease would have expired, which the caller must track. An operator
	// can cut a restart wait short, so the caller must keep polling while it relies on the result.
	//
	// A lease is lost as soon as too many nodes have refused a renewal for any reason. If only some of
	// those refusals provide a guarantee, TimeToStop waits up to wait for the other replies.
	TimeToStop func(lease any, wait time.Duration) time.Duration

	// ForcedErr returns an error that names the operator, if a *redlock.Lease has a grace period
	// because of redlock unlock --force. Otherwise it returns nil.
	ForcedErr func(lease any) error

	// CloseWithin closes a *redlock.Locker, waiting at most limit for the nodes. It is meant for a
	// process that has already waited for them in Unlock.
	CloseWithin func(locker any, limit time.Duration) error
)
