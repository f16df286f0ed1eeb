package node

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file decides when to send the next batch, and how large it may be.

const (
	// These are the minimum, initial and maximum size limits for a batch; see adaptLimit. Holders'
	// requests may exceed the limit. A multi-key request counts once per key. A healthy node executes
	// about 100 requests per millisecond.
	fewestRequests = 64
	firstRequests  = 256
	mostRequests   = 2048

	// gather stops yielding for more requests after gatherTime. While replies are late, it first sleeps
	// for slowGatherTime.
	gatherTime     = 200 * time.Microsecond
	slowGatherTime = 10 * time.Millisecond
	// A yield that takes longer than slowYield indicates that the process has more runnable
	// goroutines than it can handle.
	slowYield = 20 * time.Millisecond
)

// gather yields to other goroutines for as long as they keep adding requests, because one large
// batch is cheaper than several small ones. It returns the current time. yield is
// [runtime.Gosched].
//
// Yielding once gains 25% with 16 callers and 11% with 64. Yielding repeatedly gains another 3%.
//
// A goroutine that yields is scheduled behind all other runnable goroutines. During a burst this
// can take as long as a timeout, so after a slow yield the sender stops yielding for a while.
//
// While replies are late, a request that misses a batch loses a whole slow round trip. In that case
// gather sleeps briefly, to collect the renewals triggered by the other nodes' latest replies.
func (s *sender) gather(yield func()) (now clock.Instant) {
	if s.transport.wait.late && clock.Now().Mono()-time.Duration(s.node.load.heardAt.Load()) < idleTime {
		time.Sleep(slowGatherTime)
	}

	began := clock.Now()
	length := s.queue.state().waiting
	if s.isOccasional(began) || began.Mono() < s.yieldsAgain {
		return began
	}

	for {
		yield()
		now = clock.Now()
		waited := now.Sub(began)
		if waited > slowYield {
			// This limits slow yields to about a tenth of the sender's time.
			s.yieldsAgain = now.Mono() + 10*waited
		}

		before := length
		length = s.queue.state().waiting
		canGrow := length != before && length < s.limit
		if !canGrow || waited > gatherTime {
			return now
		}
	}
}

// isOccasional counts a batch, and reports whether it is probably the grant or release of a lone lock on
// an idle connection. There is then nothing to gather, and yielding would wake another thread. If a burst
// is beginning instead, its other requests lose one round trip, so the node must be near.
func (s *sender) isOccasional(now clock.Instant) bool {
	s.sinceIdle++
	if now.Sub(s.transport.usedAt) >= idleTime {
		s.sinceIdle = 1
	}

	// The grant and the release are the first two batches. A trip of 0 means that the distance is unknown.
	trip := s.node.MinRTT()
	return s.sinceIdle <= 2 && trip > 0 && trip < 2*time.Millisecond
}

// adaptLimit adjusts the batch size limit after a batch that was at least half full. Excluding the round
// trip, a batch should take at most a quarter of the timeout. A request is then answered in time
// even if it waits for one batch, is sent in the next, and has to repeat both steps.
//
// The limit never drops below fewestRequests. If halving the limit barely speeds up a batch, the
// round-trip time itself must have increased, so its estimate is reset.
func (s *sender) adaptLimit(took time.Duration, failed bool) {
	beforeHalving := s.tookBeforeHalving
	s.tookBeforeHalving = 0

	isFastEnough := took-s.node.MinRTT() <= s.node.cfg.Timeout/4
	halvingDidNotHelp := beforeHalving > 0 && took > beforeHalving*3/4

	switch {
	case failed: // The duration of a failed batch is meaningless.
		s.limit = max(s.limit/2, fewestRequests)
	case isFastEnough:
		s.limit = min(2*s.limit, mostRequests)
	case halvingDidNotHelp:
		s.node.clock.minRTT.Store(int64(took))
	case s.limit != fewestRequests:
		s.limit /= 2
		s.tookBeforeHalving = took
	}
}
