package node

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file probes a node until it works again.

// A probe tests a node that is down, is not granting locks, has unacknowledged releases, or has a step to take in
// a takeover.
//
// The backoff between probes doubles from minBackoff to maxBackoff. While a holder is waiting for
// the node, it is capped at maxAwaitedBackoff, so that Unlock detects the end of a 1.5 s outage
// within its 2 s limit.
const (
	minBackoff        = 50 * time.Millisecond
	maxAwaitedBackoff = 300 * time.Millisecond
	maxBackoff        = 500 * time.Millisecond
)

// scheduleProbe ensures that probeAt is set if, and only if, the node needs a probe.
func (s *sender) scheduleProbe(state queueState) {
	awaitsInfo := (s.notGranting != nil || s.node.VotingStatus().HasStep()) && !state.closed
	if !state.needsProbe && !awaitsInfo {
		s.probeBackoff = 0
		s.probeAt = time.Time{}
		return
	}

	// During a restart wait, the next probe can be seconds away. That is too late if the node has since
	// gone down or missed a release. An ordinary backoff stays below the threshold, even with jitter.
	isTooFarOff := state.needsProbe && time.Until(s.probeAt) > 2*maxBackoff
	if !s.probeAt.IsZero() && !isTooFarOff {
		return
	}

	s.probeBackoff = timing.NextBackoff(s.probeBackoff, minBackoff, maxBackoff)
	if s.queue.isAwaited(clock.Now()) {
		s.probeBackoff = min(s.probeBackoff, maxAwaitedBackoff)
	}

	jittered := s.probeBackoff*4/5 + rand.N(s.probeBackoff*2/5) // ±20%
	pause := max(jittered, s.restartWaitPause(state))

	// A probe is also what reconnects. It must not come after a waiting holder's last chance to do that
	// and still keep its lease.
	s.probeAt = time.Now().Add(min(pause, s.node.connector.UntilLastChance()))
}

// maxRestartWaitPause is the longest time between two probes of a node in its restart wait.
const maxRestartWaitPause = 4 * time.Second

// restartWaitPause returns the delay between probes for a node that only needs to finish its
// restart wait, or 0 for any other node. The node has reported when the wait will end, but an
// operator can end it early. That usually happens soon or not at all, so the delay grows with the
// elapsed time.
func (s *sender) restartWaitPause(state queueState) time.Duration {
	if state.needsProbe || s.notGranting == nil || s.notGranting.RetryAfter == 0 {
		return 0
	}

	pause := min(time.Since(s.refusingSince)/2, maxRestartWaitPause)
	untilReady := s.notGranting.RetryAfter + rand.N(maxBackoff/2) // Jitter staggers the clients.
	return min(pause-rand.N(pause/4+1), untilReady)
}

// probe tests the node, and resends its unacknowledged releases in as many batches as they need. If the
// node turns out to be working, probe marks it as up once all releases are sent or one has failed.
func (s *sender) probe() {
	if s.transport.wait.late {
		// On a slow node a probe would cost waiting holders a round trip. Their batch serves as the probe.
		// The requeued releases count as waiting too, so the probe continues only if there is no batch to send.
		s.queue.requeueRetries(clock.Now())
		if s.queue.state().waiting > 0 {
			return
		}
	}

	hasAnswered := false
	for {
		isWorking, someFailed := s.sendProbe(hasAnswered)
		if !isWorking {
			return
		}
		hasAnswered = true

		// A failed release can return to the queue. If markUp insisted on an empty queue, this loop could
		// resend that release without a pause, and keep a working node down. A later probe retries it.
		if s.markUp(someFailed) {
			return
		}
	}
}

// sendProbe sends one batch of a probe: unacknowledged releases, a [Ping], or both. hasAnswered is set for
// every batch but the first.
func (s *sender) sendProbe(hasAnswered bool) (isWorking, someFailed bool) {
	now := clock.Now()
	batch, count := s.queue.takeRetries(now, s.limit, hasAnswered)
	switch {
	case !hasAnswered && s.node.mayComeFromOneShard(s.node.Down()):
		// The releases may all belong to the failed shard, so they cannot show whether another shard works.
		batch = append(batch, pending{Request: pingRandomShard()})
	case len(batch) == 0:
		// This is not the PING command, which a server with paused writes would still answer.
		batch = append(batch, pending{Request: Ping()})
	}

	outage := s.runBatch(now, batch, count)
	someSucceeded := slices.ContainsFunc(batch, func(p pending) bool { return p.reply.Err == nil })
	someFailed = slices.ContainsFunc(batch, func(p pending) bool { return p.reply.Err != nil })

	// A Fenced node counts as working only if at least one request has succeeded. Plain mode does not
	// require that, because every release may be for a failed shard of a node that otherwise works.
	return outage == nil && (someSucceeded || s.node.cfg.Plain), someFailed
}

// probeWhileClosing resends the unacknowledged releases of a closed queue. If Close is still
// waiting for this node, it backs off and then reports whether to try again.
func (s *sender) probeWhileClosing() bool {
	s.probe()
	if !s.queue.isAwaited(clock.Now()) {
		return false
	}

	select {
	case <-time.After(minBackoff):
	case <-s.queue.hurry: // This field is immutable once the queue is closed.
	case <-s.node.ctx.Done():
	}
	return s.queue.isAwaited(clock.Now())
}
