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

// Median sorts the readings of several clocks in place, and returns the middle reading. Of an even
// number it returns the lower middle, so that half of the clocks cannot move the result ahead: a
// fence from a clock that is ahead stays too large after the clock is corrected (R5). Median panics
// if there is no reading.
func Median[T cmp.Ordered](readings []T) T {
	slices.Sort(readings)
	return readings[(len(readings)-1)/2]
}

// EarliestExpiry returns how long a key with this TTL lasts on a node whose clock is as fast as
// [clock.Drift] allows. It leaves out the constant part of the drift.
func EarliestExpiry(ttl time.Duration) time.Duration {
	// A fast clock gains one second in n seconds, so it counts n+1 while n go by.
	n := time.Second / (clock.Drift(time.Second) - clock.Drift(0))
	return ttl / (n + 1) * n
}
