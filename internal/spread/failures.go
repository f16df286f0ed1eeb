package spread

import (
	"math/rand/v2"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// failures is this process's circuit breaker for one key. After several consecutive failures the
// process refuses the key, and the assignment moves the key to a process where it has not failed.
//
// A refusal expires, because the cause may have been a temporary outage. The key then returns on
// probation: a single failure starts another refusal, twice as long as the last. A permanently broken
// host thus interrupts the key less and less often.
type failures struct {
	count        int       // number of consecutive failed calls
	failedAt     time.Time // when a call last failed or was found to be hung
	retried      time.Time // when the current call to Serve started; zero if none is running
	refusals     int       // number of refusals since the key last succeeded
	refusedUntil time.Time // zero unless the key is refused
}

const (
	// refuseAfter is the number of consecutive failures after which a key is refused. With backoff,
	// that many failures take about half a TTL.
	refuseAfter = 3
	// The first refusal lasts for refusalTTLs times the TTL, 5 min by default.
	refusalTTLs         = 30
	maxRefusalDoublings = 4

	longestBackoff = time.Minute
	// recoveredAfter is how long a call must run before earlier failures are forgotten.
	recoveredAfter = time.Minute
)

// fail records a failure, and returns the backoff before the next attempt.
func (f *failures) fail(now time.Time, ttl time.Duration) time.Duration {
	f.count++
	f.failedAt, f.retried = now, time.Time{}
	if onProbation := f.refusals > 0; onProbation || f.count >= refuseAfter {
		f.refuse(now, ttl)
	}
	backoff := ttl / 10
	for range f.count {
		backoff = timing.NextBackoff(backoff, 0, longestBackoff)
	}
	return backoff - jitter(backoff)
}

// refuse starts a refusal, or extends the current one.
func (f *failures) refuse(now time.Time, ttl time.Duration) {
	if !f.isRefused() {
		f.refusals++
	}
	length := refusalTTLs * ttl << min(f.refusals-1, maxRefusalDoublings)
	f.failedAt, f.refusedUntil = now, now.Add(length+jitter(length))
}

// expire clears the refusal if it has expired.
func (f *failures) expire(now time.Time) {
	if f.isRefused() && !now.Before(f.refusedUntil) {
		f.count, f.refusedUntil = 0, time.Time{}
	}
}

// last returns the time of the key's last failure, or the zero time if f is nil.
func (f *failures) last() time.Time {
	if f == nil {
		return time.Time{}
	}
	return f.failedAt
}

func (f *failures) isRefused() bool { return !f.refusedUntil.IsZero() }

func (f *failures) isFailing() bool { return f.count > 1 }

func (f *failures) hasRecovered(now time.Time) bool {
	return !f.retried.IsZero() && now.Sub(f.retried) >= recoveredAfter
}

// jitter returns a random duration of up to d/4, so that keys which fail together are not retried
// together.
func jitter(d time.Duration) time.Duration { return rand.N(d/4 + 1) }
