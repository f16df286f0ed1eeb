package grid

import (
	"context"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// This file adds the cells that show how soon processes with TLS take turns on a busy key again.

func turnCells() (all []cell) {
	turns := operation{name: "6 processes take turns", play: (*scene).playTurns}
	setup := setup{name: "TLS", nodes: 1, rtt: ms / 2, connectLimit: redlock.DefaultNodeTimeout, hasHandshake: true}
	for _, event := range append(named("connection reset", "refusal for 4s"), restarts...) {
		all = append(all, cell{turns, event, beforeCall, setup}, cell{turns, event, duringWork, setup})
	}
	return all
}

// playTurns makes processes compete for one key, and records the longest that any of them waits after the event.
func (s *scene) playTurns() {
	s.startServers()
	s.other = s.newLocker(s.healthyDialer)
	s.must(s.other.SkipRestartWait(s.t.Context()))
	s.client = newPort(s.other, s.setup)
	if s.timing == beforeCall {
		s.beginEvent()
		time.Sleep(ms + s.upTo(100*ms))
	}

	ctx, cancel := context.WithCancel(s.t.Context())
	defer cancel()
	turns := make([][]time.Time, 6)
	var running sync.WaitGroup
	for i := range turns {
		l := s.newLocker(s.dialer)
		running.Go(func() { turns[i] = s.takeTurns(ctx, l) })
	}

	if s.timing == duringWork {
		time.Sleep(2*time.Second + s.upTo(time.Second))
		s.beginEvent()
	}
	<-s.eventOver
	over := time.Now()
	time.Sleep(20 * time.Second)
	cancel()
	running.Wait()
	s.happening.Wait()

	var longest time.Duration
	for _, times := range turns {
		longest = max(longest, longestGap(over, times))
	}
	s.record("seconds of the longest wait", longest.Seconds())
}

// takeTurns locks the key repeatedly until ctx is done. It returns the times at which its calls stopped waiting.
func (s *scene) takeTurns(ctx context.Context, l *redlock.Locker) (times []time.Time) {
	for ctx.Err() == nil {
		_ = l.Do(ctx, s.key, func(context.Context, *redlock.Lease) error {
			times = append(times, time.Now())
			time.Sleep(100 * ms)
			return nil
		})
	}
	return append(times, time.Now())
}

// longestGap returns the longest interval between since and the sorted times that follow it.
func longestGap(since time.Time, times []time.Time) (longest time.Duration) {
	for _, at := range times {
		if at.After(since) {
			longest = max(longest, at.Sub(since))
			since = at
		}
	}
	return longest
}
