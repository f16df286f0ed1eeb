// Package timing provides time arithmetic shared by several packages. It never reads a clock.
package timing

import (
	"cmp"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// NextBackoff returns the backoff that follows last: twice as long, but at least shortest and at
// most longest. A caller that has not backed off yet passes 0 as last. Callers add their own jitter.
func NextBackoff(last, shortest, longest time.Duration) time.Duration {
	return min(max(2*last, shortest), longest)
}

// Median sorts clock readings in place and returns the median. For an even number of readings it
// returns the lower of the middle two, so that half of the clocks cannot move the result forward. A
// fencing token derived from a clock that is ahead would remain too large after the clock is
// corrected (R5). Median panics if readings is empty.
func Median[T cmp.Ordered](readings []T) T {
	slices.Sort(readings)
	return readings[(len(readings)-1)/2]
}

// EarliestExpiry returns how long a key with this TTL lasts on a node whose clock runs as fast as
// [clock.Drift] allows. It ignores the constant part of the drift.
func EarliestExpiry(ttl time.Duration) time.Duration {
	// A fast clock gains one second every n seconds, so it counts n+1 seconds while n elapse.
	n := time.Second / (clock.Drift(time.Second) - clock.Drift(0))
	return ttl / (n + 1) * n
}
