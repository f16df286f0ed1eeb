package benchrun

import (
	"cmp"
	"slices"
	"time"
)

// Result holds the measurements of one or more processes.
type Result struct {
	Locks       int
	WarmLocks   int // locks acquired during the warm-up
	Failed      int
	FirstError  string          // the error of the first failed call
	Lost        int             // how many of Task.Leases were lost
	Latencies   []time.Duration // each covers a lock and its unlock
	LongestWait time.Duration   // longest time to acquire a lock
	LongestHold time.Duration   // longest time between acquiring a lock and calling Unlock
	Held        time.Duration   // total time that locks were held
	CPU         time.Duration
	Allocations uint64
	Length      time.Duration // duration of the measurement
}

// Add merges the result of another process that ran concurrently.
func (r *Result) Add(other Result) {
	r.Locks += other.Locks
	r.WarmLocks += other.WarmLocks
	r.Failed += other.Failed
	r.FirstError = cmp.Or(r.FirstError, other.FirstError)
	r.Lost += other.Lost
	r.Latencies = append(r.Latencies, other.Latencies...)
	r.LongestWait = max(r.LongestWait, other.LongestWait)
	r.LongestHold = max(r.LongestHold, other.LongestHold)
	r.Held += other.Held
	r.CPU += other.CPU
	r.Allocations += other.Allocations
	r.Length = max(r.Length, other.Length)
}

// Figures maps column names to values. It omits figures that were not measured.
type Figures map[string]float64

// Figures computes the result's figures. "all locks" includes the warm-up.
func (r Result) Figures() Figures {
	locks := float64(r.Locks)
	f := Figures{
		"locks/s":   locks / r.Length.Seconds(),
		"all locks": float64(r.Locks + r.WarmLocks),
		"failed %":  100 * float64(r.Failed) / float64(max(1, r.Failed+r.Locks)),
		"lost":      float64(r.Lost),
	}
	if sorted := slices.Sorted(slices.Values(r.Latencies)); len(sorted) > 0 {
		last := len(sorted) - 1
		f["p50 ms"] = Milliseconds(sorted[last*50/100])
		f["p99 ms"] = Milliseconds(sorted[last*99/100])
		f["max ms"] = Milliseconds(sorted[last])
	}
	if locks > 0 {
		f["client µs"] = float64(r.CPU.Microseconds()) / locks
		f["allocations"] = float64(r.Allocations) / locks
	}
	return f
}

// Milliseconds returns d as a floating-point number of milliseconds.
func Milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
