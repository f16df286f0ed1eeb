package delay

import (
	"context"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

const (
	// margin is how early a sleep switches from Go's timer to a precise one. Go's fires up to 1 ms late.
	margin = 1500 * time.Microsecond
	// maxTimers limits the file descriptors that sleeping takes. With more goroutines about to wake up,
	// the process is not idle, and Go's timers are then precise too.
	maxTimers = 64
)

// A Sleeper lets any number of goroutines sleep with a precision of tens of microseconds.
type Sleeper struct{ idle chan timer }

// NewSleeper returns a Sleeper, which holds file descriptors until it is closed.
func NewSleeper() *Sleeper {
	s := &Sleeper{idle: make(chan timer, maxTimers)}
	for range maxTimers {
		s.idle <- newTimer()
	}
	return s
}

// Until blocks until the deadline. If ctx is canceled, it returns within about 2 ms.
func (s *Sleeper) Until(ctx context.Context, deadline time.Time) {
	if coarse := time.Until(deadline) - margin; coarse > 0 && !timing.Sleep(ctx, coarse) {
		return
	}
	select {
	case t := <-s.idle:
		t.sleep(time.Until(deadline))
		s.idle <- t
	default:
		time.Sleep(time.Until(deadline))
	}
}

// Close releases the timers. It waits for the goroutines that are using one.
func (s *Sleeper) Close() {
	for range maxTimers {
		(<-s.idle).close()
	}
}
