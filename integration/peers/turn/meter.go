package turn

import (
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/bench/load"
)

// Result is what one turn found.
type Result struct {
	Figures    Figures
	FirstError string // of the calls that failed
}

// Figures are numbers by the names of their columns. Latencies are those of lock and unlock
// together. "lost" are leases of Task.Leases, and "all locks" include those of the warm-up.
type Figures map[string]float64

// meter counts the cycles of a turn.
type meter struct {
	end time.Time // of the turn

	mu         sync.Mutex // guards the fields below
	locks      float64
	failed     float64
	firstError string
	latencies  []time.Duration
}

// record counts a cycle. One that is under way at the end is neither a lock nor a failure, but its
// time until then is a latency: otherwise a client that hangs would look fast.
func (m *meter) record(c load.Cycle) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.latencies = append(m.latencies, min(c.Lock+c.Unlock, m.end.Sub(c.Due)))
	if !c.Ended.Before(m.end) {
		return
	}
	if c.Err == nil {
		m.locks++
		return
	}
	m.failed++
	if m.firstError == "" {
		m.firstError = c.Err.Error()
	}
}

// result makes the figures of a turn that is over, and in which the process has used this much.
func (m *meter) result(length, cpu time.Duration, allocations uint64) Result {
	slices.Sort(m.latencies)
	f := Figures{
		"locks/s":   m.locks / length.Seconds(),
		"all locks": m.locks,
		"failed %":  100 * m.failed / max(1, m.failed+m.locks),
		"p50 ms":    m.percentile(50),
		"p99 ms":    m.percentile(99),
		"max ms":    m.percentile(100),
	}
	if m.locks > 0 {
		f["client µs"] = float64(cpu.Microseconds()) / m.locks
		f["allocations"] = float64(allocations) / m.locks
	}
	return Result{Figures: f, FirstError: m.firstError}
}

// percentile returns a latency in milliseconds. The latencies are sorted.
func (m *meter) percentile(percent int) float64 {
	if len(m.latencies) == 0 {
		return 0
	}
	return m.latencies[(len(m.latencies)-1)*percent/100].Seconds() * 1000
}
