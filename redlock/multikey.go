package redlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// LockAll is like [Locker.Lock], but returns one lease on all of the keys. Call [Lease.Do] to run your work
// and then release the keys, or call [Lease.Unlock] yourself. The lease's fencing token is larger than that
// of every earlier holder of any of the keys.
//
// LockAll accepts 1 to 64 distinct keys, or only one in [Plain] mode, and ignores duplicates. It has the same
// errors and time limits as Lock. After an error, the caller holds none of the keys. Each renewal writes every
// key, so the nodes' load grows with the number of keys.
//
// Calls to LockAll cannot deadlock each other, in whatever order they list the keys. LockAll sorts the keys
// with [slices.Sort], and while it waits for one, it holds those that come before it. If other code locks one
// of these keys while it holds another, it must use the same order. Otherwise, it can deadlock with LockAll
// until one of the calls gives up.
func (l *Locker) LockAll(ctx context.Context, keys ...string) (*Lease, error) {
	target := l.keySet(keys)
	w := l.newLockOptions()
	if len(target.keys) > 1 {
		w.strategy = setStrategy
	}
	return l.acquire(ctx, target, w)
}

// TryLockAll is like [Locker.LockAll], but does not wait for other owners to release the keys. It has the
// same errors and time limits as [Locker.TryLock]. If one of the keys is held, the error names that key and
// its holder.
func (l *Locker) TryLockAll(ctx context.Context, keys ...string) (*Lease, error) {
	return l.acquire(ctx, l.keySet(keys), l.tryOptions)
}

// keySet returns the resource for a set of keys, sorted and deduplicated.
func (l *Locker) keySet(keys []string) *resource {
	sorted := slices.Clone(keys)
	slices.Sort(sorted)
	sorted = slices.Compact(sorted)

	r := &resource{name: strings.Join(sorted, ","), keys: sorted}
	switch {
	case len(sorted) == 0:
		r.invalid = errors.New("redlock: no keys to lock")
	case len(sorted) > maxKeys:
		r.invalid = fmt.Errorf("redlock: too many keys: got %d, but the limit is %d", len(sorted), maxKeys)
	case l.cfg.Mode == Plain && len(sorted) > 1:
		r.invalid = errPlain
	default:
		for _, key := range sorted {
			r.invalid = cmp.Or(r.invalid, checkKey(key))
		}
	}
	return r
}

// waitForSet is the strategy of LockAll. It first requests all keys in a single round, which
// succeeds if they are free. Otherwise it acquires them in parts.
func (c *call) waitForSet(ctx context.Context) (*Lease, *failure) {
	for backoff := 5 * time.Millisecond; ; backoff = timing.NextBackoff(backoff, 0, 250*time.Millisecond) {
		lease, failed := c.requestGrant(ctx, grantOptions{})
		if failed == nil || failed.isFinal() {
			return lease, failed
		}

		lease, failed = c.lockInParts(ctx, failed)
		if failed == nil || failed.isFinal() {
			return lease, failed
		}

		// We held each key on a majority of the nodes, but too few nodes had all of the keys at once.
		// No notification is sent when that changes, so poll.
		c.reportFailure(failed, reportAfter)
		if failed := c.backOff(ctx, backoff/2+rand.N(backoff/2), failed); failed != nil {
			return nil, failed
		}
	}
}

// lockInParts acquires a set of keys, some of which are held, as refused shows. It locks them in sorted
// order, so that callers cannot deadlock. It waits for each key that is held, and takes the keys in between
// in one round. It then ends those leases locally, and replaces their owners on the nodes in a single round
// for the whole set.
func (c *call) lockInParts(ctx context.Context, refused *failure) (*Lease, *failure) {
	c.yieldAdmission() // The calls that wait for the single keys cannot give up this admission slot.
	var leases []*Lease
	defer func() { // Release the parts' owners wherever the last round did not replace them.
		for _, s := range leases {
			_ = s.release(leaveKeysToCaller) // no-op if the lease has already ended
			s.deleteLeftKeys()
		}
	}()

	// Each step either takes keys from rest, or reduces free, the number of its first keys that may be free.
	rest := c.resource.keys
	for free := refused.keysBeforeHeld(rest); len(rest) > 0; {
		part := rest[:max(free, 1)]
		s, failed := c.lockPart(ctx, part)
		switch {
		case failed == nil:
			leases = append(leases, s)
			rest = rest[len(part):]
			if free == 0 { // That was the held key, and nothing is known about those behind it.
				free = len(rest)
			} else {
				free = 0
			}
		case failed.isFinal():
			return nil, failed
		default:
			free = failed.keysBeforeHeld(part)
		}
	}

	var owners strings.Builder
	for _, s := range leases {
		// A lost lease is harmless here: the round will simply require its keys to be free.
		_ = s.release(leaveKeysToCaller)
		owners.WriteString(s.attempt.owner.ID() + " ")
	}
	return c.requestGrant(ctx, grantOptions{mayReplace: owners.String()})
}

// keysBeforeHeld returns the index of the first of keys that a node has refused, or 0 if none has.
func (f *failure) keysBeforeHeld(keys []string) int {
	return max(0, slices.IndexFunc(keys, func(key string) bool {
		return f.nodes(func(r protocol.Reply) bool { return r.Vote == protocol.Refused && r.Key == key }) != 0
	}))
}

// lockPart locks some of the keys of the call's set. It waits for a single key, and asks only once for several.
func (c *call) lockPart(ctx context.Context, keys []string) (*Lease, *failure) {
	// The caller's limits apply only to the final lease.
	params := *c.params
	params.Renew = true
	params.MaxHold = 0
	params.Expires = false

	// The call has paused already, and must not pause again while it holds keys.
	one := &call{
		callOptions: &callOptions{op: opLock, params: &params, ending: deleteKeys, waits: true},
		locker:      c.locker,
		resource:    c.locker.keySet(keys),
		began:       c.began,
		reason:      c.reason,
		lastFailure: c.lastFailure,
	}
	if c.record != nil { // The observer is told why the call is waiting, but sees no other events for these keys.
		one.record = &callRecord{ctx: c.record.ctx, observer: &Observer{Waiting: c.record.observer.Waiting}}
	}

	var lease *Lease
	var failed *failure
	if len(keys) == 1 {
		lease, failed = one.queueUp(ctx)
	} else {
		lease, failed = one.requestGrant(ctx, grantOptions{})
	}
	c.reason = one.reason // Report each reason only once.
	if failed != nil {
		return nil, failed
	}

	// No work runs under this lease, so its loss is not worth a warning.
	lease.attempt.mu.Lock()
	lease.quiet = true
	lease.attempt.mu.Unlock()

	// Keep the last failure, which the call reports if a later step is interrupted. An outage is not
	// worth reporting, because acquiring these keys shows that it is over.
	c.lastFailure = one.lastFailure
	if c.lastFailure != nil && errors.Is(c.lastFailure.cause, ErrNoQuorum) {
		c.lastFailure = nil
	}
	return lease, nil
}
