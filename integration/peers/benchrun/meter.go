package benchrun

import (
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

// meter counts the lock-and-unlock cycles of a run.
type meter struct {
	end time.Time // when the run ends

	mu      sync.Mutex // guards counted
	counted Result
}

// record counts a cycle. A cycle that is still in progress when the run ends is neither a success nor a
// failure, but its elapsed time counts as a latency. Otherwise a client that hangs would look fast.
func (m *meter) record(c load.Cycle) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r := &m.counted
	r.Latencies = append(r.Latencies, min(c.Lock+c.Unlock, m.end.Sub(c.Due)))
	r.LongestWait = max(r.LongestWait, min(c.Lock, m.end.Sub(c.Due)))
	if !c.Ended.Before(m.end) {
		return
	}
	if c.Err == nil {
		r.Locks++
		hold := c.Ended.Sub(c.Due) - c.Lock - c.Unlock
		r.LongestHold, r.Held = max(r.LongestHold, hold), r.Held+hold
		return
	}
	r.Failed++
	if r.FirstError == "" {
		r.FirstError = c.Err.Error()
	}
}

// usage calls do, and returns this process's CPU time and number of allocations during the call.
func usage(do func()) (cpu time.Duration, allocations uint64) {
	cpu = load.ProcessorTime()
	allocations = load.Allocations()
	do()
	return load.ProcessorTime() - cpu, load.Allocations() - allocations
}
