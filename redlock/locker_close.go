package redlock

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file shuts a Locker down.

// Close shuts the Locker down. It releases the leases that are still held, cancels their contexts, and closes
// the Locker's connections. Calls that are waiting for a lock fail with [ErrClosed]. Call Close before the
// process exits.
//
// If [Locker.Do], [Locker.Elect] or a similar method is running your function, Close cancels the function's
// context, and releases the key only after it has returned. If that takes more than a fifth of the TTL, Close
// logs a warning and leaves the key to expire, so don't call Close from that function. Close cannot see work that
// runs between Lock and Unlock, so finish such work first.
//
// Some keys are meant to outlive the process, so Close leaves them locked. These are the keys of tickets from
// [Lease.Detach], of [Locker.Once] jobs, and of [Plain] leases from [Locker.WithExpiry].
//
// If Close returns an error, it is a [*QuorumError] that names the nodes that did not acknowledge a release, or
// did not record that a Once job has finished. The keys on those nodes are left to expire. The Locker is closed
// either way. It is safe to call Close again: later calls wait for the first one, and return the same error.
//
// Close waits for a majority of the nodes to acknowledge the releases. With the default settings, it waits up
// to 5 s for that, and the whole call, including its other cleanup, returns within 10 s. With other settings,
// it returns within a fifth of the TTL, plus 8 s or 16 times [Config.NodeTimeout], whichever is longer. If
// derived Lockers have different TTLs, the longest one counts.
//
// Close may also wait for the remaining nodes to respond, within the same time limits. It does so if a node
// that missed a request could otherwise keep a key for a long time, such as the key of a ticket.
//
// Close can take longer if one of your callbacks blocks, such as [Extension.Save] or a credentials provider.
// It leaves no goroutines behind, unless one is blocked in [Config.Logger].
func (l *Locker) Close() error { return l.closeWithin(max(10*l.cfg.NodeTimeout, 5*time.Second)) }

// closeWithin implements Close. limit bounds the wait for the queued releases, which starts once late grants
// have arrived and running calls have returned. redlock run passes 0 if Unlock has already given up.
//
// The limit that [Locker.Close] documents is the sum of these waits, each of which takes no time unless it applies:
//
//  1. Calls in progress get the longest of a fifth of the TTL, NodeTimeout and 400 ms. A function that runs under
//     a lease gets that fifth to return, and a Detach gets NodeTimeout. Meanwhile, the key check gets 150 ms.
//     In Plain mode, a late grant of a long lock gets 250 ms before that.
//  2. The releases and the ends of jobs get limit, which includes [Locker.flushLongLivedKeys]. The end of a job
//     that has lost its lease gets only NodeTimeout.
//  3. A background repair gets NodeTimeout to finish its round trip.
//  4. An empty server gets twice NodeTimeout to take over.
//  5. The logger gets 1 s to write the queued records. If it is still blocked, one goroutine is left behind.
//
// Step 2 normally needs only a majority. It waits for every node that may have a key that is slow to expire: that
// of a ticket, of a job whose key outlasts a restart wait, or of a Plain lease whose expiry exceeds the TTL.
func (l *Locker) closeWithin(limit time.Duration) error {
	l.mu.Lock()
	first := !l.isClosed()
	l.endOpen()
	l.mu.Unlock()
	if !first {
		<-l.closeDone
		return l.closeErr
	}
	defer close(l.closeDone)

	// Only Plain mode stores a long expiry on the nodes, and a node gets it only after answering the grant.
	if l.cfg.Mode == Plain {
		l.awaitLateGrants()
	}
	began := clock.Now()
	working := l.endAttempts()
	l.keyCheck.Close()
	l.awaitWork(working, began)
	l.calls.Wait() // By the time a call returns, it has queued the undo of any partial grants.

	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	l.awaitDetaches(ctx)
	if l.hasLongLivedKeys.Load() {
		l.flushLongLivedKeys(ctx)
	}
	l.missed.Close()

	members, errs := l.group.Close(ctx)
	for _, a := range l.attempts() {
		a.shortenLastRound(0) // The connections are closed, so there is no point in retrying.
	}

	l.closeErr = errorOfAny("close", errors.New("some nodes did not acknowledge all releases"), members, errs)
	l.closeErr = cmp.Or(l.unrecordedJobError(), l.closeErr)
	l.log.queue.Flush()
	return l.closeErr
}

// endAttempts cancels every round that is acquiring a key, and ends every lease. It returns the attempts whose keys
// stay locked until a function returns. It does not block.
func (l *Locker) endAttempts() (working []*attempt) {
	kept := 0
	for _, a := range l.attempts() {
		if a.close() {
			kept++
		}
		if _, isWorking := a.timeForWork(); isWorking {
			working = append(working, a)
		}
	}
	if kept > 0 {
		l.cfg.Logger.Warn("redlock: closed with leases whose keys stay locked until their expiry; unlock them before Close", "leases", kept)
	}
	return working
}

// awaitWork waits for the functions that were canceled at the given time. Each releases its keys as it returns.
func (l *Locker) awaitWork(working []*attempt, canceled clock.Instant) {
	left := 0
	for _, a := range working {
		limit, isWorking := a.timeForWork()
		for isWorking && clock.Now().Sub(canceled) < limit {
			time.Sleep(time.Millisecond)
			_, isWorking = a.timeForWork()
		}
		if isWorking {
			left++
		}
	}
	if left > 0 {
		l.cfg.Logger.Warn("redlock: closed while functions were still running, so their keys stay locked for up to the TTL", "leases", left)
	}
}

// timeForWork reports whether the attempt's keys are left to a function that has yet to release them. Close gives that
// function a fifth of the TTL to return.
func (a *attempt) timeForWork() (limit time.Duration, isWorking bool) {
	a.mu.Lock()
	defer a.unlockMu()
	return a.params().TTL / 5, a.ending.kind == leaveToWork
}

// awaitDetaches waits until the ends of finished jobs have reached a majority, or ctx is done. A node
// that is down retains only releases, so each attempt has to resend its Detach itself (R9).
func (l *Locker) awaitDetaches(ctx context.Context) {
	for _, a := range l.attempts() {
		for a.delaysClose() && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
	}
}
