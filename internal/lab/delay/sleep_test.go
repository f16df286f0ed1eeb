package delay

import (
	"context"
	"sync"
	"testing"
	"time"
)

// No goroutine wakes up early, even if there are more of them than timers, and canceling ends a long sleep.
func TestSleeper(t *testing.T) {
	s := NewSleeper()
	defer s.Close()
	var sleepers sync.WaitGroup
	for i := range 4 * maxTimers {
		sleepers.Go(func() {
			deadline := time.Now().Add(time.Duration(i) * 10 * time.Microsecond)
			s.Until(t.Context(), deadline)
			if time.Now().Before(deadline) {
				t.Errorf("sleeper %d woke up early", i)
			}
		})
	}
	sleepers.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	s.Until(ctx, time.Now().Add(time.Hour))
}

// The best of many short sleeps is much closer to its deadline than with Go's timers, which an idle Linux
// process rounds up to a millisecond. A busy machine can only make Go's timers better, so then nothing is compared.
func TestSleeperIsPrecise(t *testing.T) {
	const short = 200 * time.Microsecond
	best := func(sleep func()) time.Duration {
		least := time.Hour
		for range 200 {
			began := time.Now()
			sleep()
			least = min(least, time.Since(began))
		}
		return least
	}
	s := NewSleeper()
	defer s.Close()
	precise, usual := best(func() { s.Until(t.Context(), time.Now().Add(short)) }), best(func() { time.Sleep(short) })
	if precise < short || (usual > 4*short && precise > usual/2) {
		t.Errorf("a sleep of %v took at least %v, and %v with time.Sleep", short, precise, usual)
	}
}
