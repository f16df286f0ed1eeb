package sim

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file compares what the nodes store with what an [expiryCall] has been told. A key is "long" on a node
// that would keep it for more than the TTL. The guarantees are:
//
//   - No key is free before its confirmed expiry, or while its lease is valid, unless nodes lose their data.
//   - No request creates a long key, so a late one locks the key for one TTL at most.
//   - No request keeps a key beyond its expiry by more than two TTLs, plus the time for which a fault has
//     delayed that request. This is all that limits the key of a process that has crashed.
//   - After a release or a failed attempt, a key is no longer long once the process has been able to reach
//     the node for [settled], and it is gone one TTL later. If Unlock or Close succeeds, it is never again
//     long on a majority. See [expiryCall.mayComeBack] for the two exceptions.
//   - A lease whose context has been taken is valid for at most one TTL at a time. Any other survives
//     outages until its expiry, less drift.

// checkUntil checks the call periodically until ctx is canceled.
func (c *expiryCall) checkUntil(ctx context.Context) {
	for timing.Sleep(ctx, c.maxTTL/8) {
		c.check()
	}
}

func (c *expiryCall) check() {
	if c.failed() {
		return
	}

	s := c.state()
	if s.lease != nil && !s.isEnding {
		c.checkKept(s)
	}
	if s.lease != nil && !s.isEnding && c.mayAskLease(s) {
		c.checkLeft(s)
		c.checkLease(s)
		c.checkRestored(s)
	}
	if s.lease != nil && c.atLeast > 0 && !s.isForced {
		c.checkJob(s)
	}
	if s.endedAt != 0 {
		c.checkReleased(s)
	}
}

// checkKept checks that the key would stay locked for long enough if the process crashed now.
func (c *expiryCall) checkKept(s expiryState) {
	if left := s.keptUntil - c.now(); !s.isForced && !c.isKeptFor(left, s.lease) {
		c.broken("%s must stay locked for %v, but the nodes keep it for %v", c.key, left, c.timesLeft())
	}
}

// mayAskLease reports whether a check may call Err or Left. Within the allowance for drift, that would end
// a lease that Extend can still renew, so half of the simulations leave it alone.
func (c *expiryCall) mayAskLease(s expiryState) bool {
	return c.seed%2 == 0 || s.watched != nil || c.now() < s.validUntil
}

// checkLeft checks that the nodes keep the key for as long as the lease claims to be valid.
func (c *expiryCall) checkLeft(s expiryState) {
	// A forced unlock does not wait for a holder that cannot be told.
	isProtected := !s.isForced || s.watched != nil
	if left := s.lease.Left(); isProtected && !c.isKeptFor(left, s.lease) {
		c.broken("%s: the lease has %v left, but the nodes keep its key for %v", c.key, left, c.timesLeft())
	}
}

func (c *expiryCall) checkJob(s expiryState) {
	if left := c.began + c.atLeast - c.now(); !c.isKeptFor(left, s.lease) {
		c.broken("%s: the job must not run again for %v, but the nodes keep its key for %v", c.key, left, c.timesLeft())
	}
}

// isKeptFor reports whether a majority keeps the lease's owner, or a note in its place, for d on the fastest
// clock. A node that has lost data is excused.
func (c *expiryCall) isKeptFor(d time.Duration, lease *redlock.Lease) bool {
	return d <= 0 || c.onMajority(func(n *memory.Node) bool {
		value, left := c.storedOn(n)
		isLocked := value == lease.Owner() || protocol.Value(value).Over()
		return (isLocked && timing.EarliestExpiry(left) >= d) || c.hasForgotten(n)
	})
}

// checkLease checks that the lease ends neither too late nor without a cause.
func (c *expiryCall) checkLease(s expiryState) {
	e := s.expiry()
	longest := max(0, e.by+e.length-c.now())
	if s.watched != nil {
		longest = min(longest, c.ttl)
	}
	if left := s.lease.Left(); left > longest {
		c.broken("%s: the lease has %v left, want at most %v", c.key, left, longest)
	}

	if s.lease.Err() != redlock.ErrLost {
		return
	}
	if s.watched != nil && s.watched.Err() == nil {
		c.broken("%s: the lease is lost, but its context is not canceled", c.key)
	}
	if c.now() >= s.validUntil || s.isForced || slices.ContainsFunc(c.nodes, c.hasForgotten) {
		return
	}
	if s.watched == nil || c.allAreCalmSince(c.began) {
		c.broken("%s: the lease is lost, but should be valid for another %v", c.key, s.validUntil-c.now())
	}
}

// checkRestored checks that a node that missed or lost the key gets it back, together with its expiry.
func (c *expiryCall) checkRestored(s expiryState) {
	if s.isContended || s.isForced || s.lease.Err() != nil {
		return
	}

	since := c.now() - settled - c.maxTTL
	want := s.keptUntil - c.now()
	for _, n := range c.nodes {
		_, left := c.storedOn(n)
		if left < want && s.expiry().by < since && c.allAreCalmSince(since) {
			c.broken("%s must stay locked for %v, but healthy nodes keep it for %v", c.key, want, c.timesLeft())
		}
	}
}

// checkReleased checks that the key does not outlive its release or a failed attempt.
func (c *expiryCall) checkReleased(s expiryState) {
	isLong := func(n *memory.Node) bool {
		value, left := c.storedOn(n)
		isForcedNote := strings.HasPrefix(value, protocol.ForcedPrefix)
		return left > c.ttl && !isForcedNote && !c.mayComeBack(n, s.endedAt)
	}
	if s.isReleased && c.onMajority(isLong) {
		c.broken("%s: the release was confirmed, but the nodes keep the key for %v", c.key, c.timesLeft())
	}
	if c.closed.Load() {
		return
	}

	for _, n := range c.nodes {
		value, left := c.storedOn(n)
		limit := settled
		switch {
		case isLong(n):
		case value == "", s.isContended, s.isForced, c.mayComeBack(n, s.endedAt):
			continue
		default:
			limit += onSlowestClock(c.ttl)
		}

		since := c.now() - limit
		if s.endedAt < since && c.isCalmSince(n, since) {
			c.broken("%s: the call ended %v ago, but %s keeps %q for %v", c.key, c.now()-s.endedAt, names([]*memory.Node{n}), value, left)
		}
	}
}

// mayComeBack reports whether a long key can reappear on n after its release. A snapshot may restore it. And
// Plain mode leaves no tombstone, so a grant on one abandoned connection may recreate the key for a renewal on
// another.
func (c *expiryCall) mayComeBack(n *memory.Node, releasedAt time.Duration) bool {
	abandoned := 0
	for _, o := range c.obstaclesSince(n, releasedAt) {
		if o.Process == c.id && c.began <= o.From && o.From <= releasedAt {
			abandoned++
		}
	}
	return abandoned >= 2 || c.hasForgotten(n)
}

// checkShortened checks that a successful ExtendFor has moved the key's expiry earlier. After a fault, a
// late renewal may restore the previous one.
func (c *expiryCall) checkShortened(e expiry) {
	longest := max(c.ttl, e.length) + clock.Drift(0)
	isMoved := c.onMajority(func(n *memory.Node) bool {
		_, left := c.storedOn(n)
		return left <= longest || !c.isCalmSince(n, e.from)
	})
	if !isMoved {
		c.broken("%s: ExtendFor(%v) succeeded, but the nodes keep the key for %v", c.key, e.length, c.timesLeft())
	}
}

// checkForced checks that a forced unlock on healthy nodes frees the key within one restart wait.
func (c *expiryCall) checkForced(began time.Duration) {
	isFreed := c.onMajority(func(n *memory.Node) bool {
		_, left := c.storedOn(n)
		return left <= schema.RestartWait(c.maxTTL)
	})
	if !isFreed && c.allAreCalmSince(began-settled) {
		c.broken("%s was unlocked by force, but the nodes keep it for %v", c.key, c.timesLeft())
	}
}

// checkExpiryCommand checks a command that a node is about to execute, possibly in a script.
func (w *simulation) checkExpiryCommand(n *memory.Node, cmd string, args []string) {
	if cmd != "SET" && cmd != "PEXPIRE" {
		return
	}
	found, ok := w.expiryCalls.Load(args[0])
	if !ok || strings.HasPrefix(args[1], protocol.ForcedPrefix) {
		return
	}
	c := found.(*expiryCall)

	millis, err := strconv.Atoi(args[len(args)-1])
	lasts := time.Duration(millis) * time.Millisecond
	switch {
	case err != nil:
		c.broken("%s: the simulator cannot find the TTL in %s %v", c.key, cmd, args)
	case lasts <= c.ttl || c.failed():
	case cmd == "SET":
		c.broken("%s: a request that can create the key carries %v, but the TTL is %v", c.key, lasts, c.ttl)
	default:
		c.checkRenewal(n, lasts)
	}
}

// checkRenewal checks that some expiry justifies a renewal that n is executing.
func (c *expiryCall) checkRenewal(n *memory.Node, lasts time.Duration) {
	// A request may be retried for a TTL, and wait as long again for a connection, before a fault delays it.
	earliest := c.delayedSince(n) - 2*c.ttl

	for _, e := range slices.Backward(c.state().expiries) {
		if lasts <= e.length-max(0, earliest-e.by)+time.Millisecond {
			return
		}
		if e.from < earliest { // The request cannot be as old as the previous expiry.
			break
		}
	}
	c.broken("%s: %s renews the key for %v, which is beyond its expiry", c.key, names([]*memory.Node{n}), lasts)
}

// storedOn returns the key's value and remaining time on n, or zero values if it is missing.
func (c *expiryCall) storedOn(n *memory.Node) (value string, left time.Duration) {
	value, err := n.Get(c.key)
	if err != nil {
		return "", 0
	}
	return value, n.TTL(c.key)
}

func (c *expiryCall) timesLeft() (all []time.Duration) {
	for _, n := range c.nodes {
		_, left := c.storedOn(n)
		all = append(all, left.Round(time.Millisecond))
	}
	return all
}

func (w *simulation) onMajority(matches func(*memory.Node) bool) bool {
	others := slices.DeleteFunc(slices.Clone(w.nodes), matches)
	return isMajority(except(w.nodes, others), w.nodes)
}

// obstaclesSince returns the obstacles between the process and n that had an effect at or after since.
func (p *process) obstaclesSince(n *memory.Node, since time.Duration) []history.Obstacle {
	all := p.history.ObstaclesBetween(p.id, slices.Index(p.nodes, n)+1)
	return slices.DeleteFunc(all, func(o history.Obstacle) bool { return o.Until+o.RoundTrip+usualTrip < since })
}

func (p *process) isCalmSince(n *memory.Node, since time.Duration) bool {
	return !p.dead.Load() && len(p.obstaclesSince(n, since)) == 0
}

func (p *process) allAreCalmSince(since time.Duration) bool {
	return !slices.ContainsFunc(p.nodes, func(n *memory.Node) bool { return !p.isCalmSince(n, since) })
}

// delayedSince returns the earliest time at which the process can have written a request that reaches n now.
func (p *process) delayedSince(n *memory.Node) time.Duration {
	since := p.now()
	for {
		before := since
		for _, o := range p.obstaclesSince(n, since) {
			if o.Kind != history.Down { // A node that refuses connections delays nothing.
				since = min(since, o.From)
			}
		}
		if since == before {
			return since
		}
	}
}

// hasForgotten reports whether n has lost data since the call began.
func (c *expiryCall) hasForgotten(n *memory.Node) bool {
	return slices.ContainsFunc(c.obstaclesSince(n, c.began), func(o history.Obstacle) bool { return o.Kind == history.Forgetful })
}
