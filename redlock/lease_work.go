package redlock

import (
	"context"
	"errors"
	"fmt"
)

// This file runs a caller's function under a lease, and reports what became of it.

// NotStarted reports whether [Locker.Do], [Locker.RDo], [Locker.Once], [Locker.Elect] or
// [Spreader.Do] returned err, which may be wrapped, without ever calling its function. It returns
// false for nil, and for the errors of other methods.
//
// [errors.Is] cannot tell, because the function may have run and failed to lock another key. If
// calls are nested, NotStarted describes the outermost one that err has passed through, and that
// call may wrap the function's error.
func NotStarted(err error) bool {
	outermost, ok := errors.AsType[startReporter](err)
	return ok && outermost.wasNotStarted()
}

// startReporter is an error that knows the answer to [NotStarted].
type startReporter interface {
	error
	wasNotStarted() bool
}

// startError adds the answer to [NotStarted] to an error, without changing its text or what it matches.
type startError struct {
	error
	notStarted bool
}

func (e *startError) Unwrap() error       { return e.error }
func (e *startError) wasNotStarted() bool { return e.notStarted }

func (e *QuorumError) wasNotStarted() bool { return e.notStarted }

// Only Spreader.Do returns a HeldError that is not inside a QuorumError.
func (e *HeldError) wasNotStarted() bool { return true }

// beforeStart marks err as the reason why a function was never called. Exported types are not wrapped,
// because callers may assert them.
func beforeStart(err error) error {
	switch failed := err.(type) {
	case *HeldError:
		return err
	case *QuorumError:
		marked := *failed // An observer may have retained the original.
		marked.notStarted = true
		return &marked
	}
	return &startError{err, true}
}

// afterStart returns a function's error. It wraps err only to hide the mark of a nested call.
func afterStart(err error) error {
	if NotStarted(err) {
		return &startError{err, false}
	}
	return err
}

// run calls fn with a context that is canceled when the lease ends, and then releases the lease, even if
// fn panics. op names the calling method in errors.
func (lease *Lease) run(ctx context.Context, op string, fn func(ctx context.Context, lease *Lease) error) (err error) {
	defer func() {
		unlocked := lease.endWork(func() error { return lease.release(deleteKeys) })
		// An unconfirmed release does not invalidate the work, so it is only logged. It matches
		// ErrExpired if this process was to blame; see [localError].
		if errors.Is(unlocked, ErrNoQuorum) || errors.Is(unlocked, ErrExpired) {
			lease.attempt.locker.cfg.Logger.Warn("redlock: unlock did not reach a majority", "key", lease.Key(), "error", unlocked)
		}
		err = lease.resultOfWork(op, err, unlocked)
	}()
	return fn(lease.beginWork(ctx), lease)
}

// beginWork returns the context for the holder's function. The caller must call endWork afterwards.
func (lease *Lease) beginWork(ctx context.Context) context.Context {
	lease.timed.Store(true)
	return lease.Context(ctx)
}

// endWork calls release once the holder's function has returned, and reports an overrun if there was
// one. It returns the error from release.
func (lease *Lease) endWork(release func() error) error {
	overrun := lease.overrun() // Measure it first, because release can block.
	err := release()
	lease.reportOverrun(overrun)
	return err
}

// resultOfWork combines err, the result of the holder's function, with ended, which says whether the
// lease had ended by then.
func (lease *Lease) resultOfWork(op string, err, ended error) error {
	err = afterStart(err)
	endedByClose := errors.Is(ended, ErrUnlocked) && lease.attempt.locker.isClosed()
	switch {
	case errors.Is(ended, ErrLost) && err != nil && err != ErrLost: // The function may return its context's cause.
		return fmt.Errorf("%w; %w", err, &leaseError{op: op, key: lease.Key(), err: lease.lostError()})
	case errors.Is(ended, ErrLost):
		return &leaseError{op: op, key: lease.Key(), err: lease.lostError()}
	case err == nil && endedByClose: // The function may have returned early, or continued without the lock.
		return &leaseError{op: op, key: lease.Key(), err: ErrClosed}
	}
	return err
}
