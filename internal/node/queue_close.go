package node

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file closes a node's queue, and counts the releases that the node has not acknowledged.

// close waits until all requests have been sent and answered, ctx is done, or the node stops replying
// or is down. The caller closes hurry once a majority has acknowledged everything. This node is then
// no longer needed, and gets only a short grace period for each reply. Until then, close waits for
// holders' requests as long as the holders would, even if the node is slow or down (R9).
func (q *requestQueue) close(ctx context.Context, hurry <-chan struct{}) error {
	// A key with a long expiry must be released even on a minority. If several owners each left it on a
	// different node, nobody could lock it until it expired.
	if q.wouldStrandKey() {
		hurry = nil
	}
	q.markClosed(ctx, hurry)

	// Nothing signals that a batch has become late or that its holders have stopped waiting, so poll.
	check := time.NewTicker(10 * time.Millisecond)
	defer check.Stop()
	timeout := q.node.cfg.Timeout
	for {
		select {
		case <-q.done:
			return q.unacknowledged()
		case <-ctx.Done():
			return q.unacknowledged()

		case <-hurry:
			timeout = min(timeout, q.gracePeriod())
			hurry = nil // A closed channel would be selected again.

		case <-check.C:
			now := clock.Now()
			began := time.Duration(q.batchBegan.Load())
			isLate := began != 0 && now.Mono()-began > timeout
			if isLate && !q.isAwaited(now) {
				return q.unacknowledged()
			}
		}
	}
}

// wouldStrandKey reports whether the node has yet to acknowledge the release of a key with a long expiry.
func (q *requestQueue) wouldStrandKey() bool {
	now := clock.Now()
	q.mu.Lock()
	defer q.mu.Unlock()

	for r := range q.allLocked {
		if r.releasesLongKey(q.node, now) {
			return true
		}
	}
	return false
}

// releasesLongKey reports whether r releases a key that n may otherwise keep for longer than the TTL.
func (r *Request) releasesLongKey(n *Node, now clock.Instant) bool {
	mayHaveKey := r.owner.GrantsAt().Has(n.Index) && r.owner.plain().expiryAt.has(n.Index) && !r.keysHaveExpired(now)
	return r.Op.Releases() && r.OutlastsTTL && mayHaveKey
}

// markClosed makes the queue refuse new requests, and the sender exit once it has sent the others.
func (q *requestQueue) markClosed(ctx context.Context, hurry <-chan struct{}) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return
	}

	q.closed = true
	q.hurry = hurry
	q.closeBy, _ = ctx.Deadline()
	close(q.wake)
}

// gracePeriod returns how long close waits for a reply from a node that is no longer needed.
func (q *requestQueue) gracePeriod() time.Duration {
	rtt := q.node.MinRTT()
	if rtt <= 0 { // The node has never answered.
		return 100 * time.Millisecond
	}

	// A node that has answered before may only be busy, so it gets more time. The allowance for each
	// release is about ten times what a healthy node needs.
	return 250*time.Millisecond + 4*rtt + time.Duration(q.releasesLeft())*100*time.Microsecond
}

// IsAbsent reports whether the node is down, and has no release to acknowledge. Such a node closes without an
// error, but does not count toward the majority that another client needs.
func (n *Node) IsAbsent() bool { return n.Down() != nil && n.queue.releasesLeft() == 0 }

// isAwaited reports whether a slow or down node is worth waiting for, because a request that a holder
// needs, or the release of a key with a long expiry, is queued, in flight, or due to be resent.
// It reports false once q.hurry is closed, or if the node's failure is permanent.
func (q *requestQueue) isAwaited(now clock.Instant) bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	select {
	case <-q.hurry:
		return false
	default:
	}
	if q.down != nil && q.down.Permanent {
		return false
	}

	for r := range q.allLocked {
		holderWaits := r.holderWaitsFor(q.node, now) && !r.optional
		if holderWaits || r.releasesLongKey(q.node, now) {
			return true
		}
	}
	return false
}

// allLocked yields the queued requests, and the releases and holders' requests that are in flight.
func (q *requestQueue) allLocked(yield func(*Request) bool) {
	for _, list := range [][]*Request{q.inFlight, q.retries, q.highPriority, q.lowPriority} {
		for _, r := range list {
			if !yield(r) {
				return
			}
		}
	}
}

// unacknowledged returns an error that counts the releases that the node has not acknowledged, or
// nil if there are none.
func (q *requestQueue) unacknowledged() error {
	left := q.releasesLeft()
	if left == 0 {
		return nil
	}
	return &nodeerr.Error{Text: fmt.Sprintf("releases not acknowledged: %d (the keys will expire on their own)", left)}
}

// releasesLeft returns how many releases are outstanding for keys that have not expired yet.
func (q *requestQueue) releasesLeft() (count int) {
	now := clock.Now()
	q.mu.Lock()
	defer q.mu.Unlock()

	for r := range q.allLocked {
		releasesHere := r.Op.Releases() && r.owner.GrantsAt().Has(q.node.Index)
		if releasesHere && !r.isRetry && !r.keysHaveExpired(now) { // A retry's first try is already counted.
			count++
		}
	}
	return count
}
