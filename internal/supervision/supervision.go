// Package supervision gives redlock run and redlock spread access to internals of package redlock.
// These commands supervise processes that must be terminated before a lease expires, so they need
// earlier renewals, and earlier notice of problems, than a program that only watches a context.
//
// Package redlock sets the functions during initialization. Their parameters have type any to avoid
// an import cycle.
package supervision

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

var (
	// Enable makes a *redlock.Locker extend its leases as policy says. It also keeps the locker's
	// Spreaders from logging how List and Serve fare, which a supervisor reports in its own terms.
	// Enable must be called before the locker is used.
	Enable func(locker any, policy protocol.RenewPolicy)

	// ExtendErr returns why a *redlock.Lease is not being extended: the nodes that have not answered
	// the current extend within NodeTimeout, or else the error of the last extend. It returns nil
	// if that extend has succeeded. ExtendErr does not ask the nodes.
	ExtendErr func(lease any) error

	// TimeToStop returns for how long from now the nodes' answers prove that no other client gets the
	// key of a *redlock.Lease that is lost: it was freed by force, or the nodes have forgotten it and
	// are in their restart wait. The result is 0 without such proof. It holds only until the lease
	// would have ended, which the caller has to know. An operator can end a restart wait, so the caller
	// asks again for as long as it uses the time.
	//
	// A lease is lost as soon as too many nodes have refused an extend for any reason. If only some
	// of these refusals are proof, TimeToStop waits for the other replies, but no longer than wait.
	TimeToStop func(lease any, wait time.Duration) time.Duration

	// ForcedErr returns an error that names the operator, if a *redlock.Lease has time to stop because
	// of redlock unlock --force. Otherwise it returns nil.
	ForcedErr func(lease any) error

	// CloseWithin closes a *redlock.Locker, and waits for the nodes for at most limit. It is for a
	// process that has already waited for them in Unlock.
	CloseWithin func(locker any, limit time.Duration) error
)
