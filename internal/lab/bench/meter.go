package bench

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/internal/prefix"
	"github.com/quorumlock/quorumlock/redlock"
)

// lateAfter is the delay that a timer alone can cause.
const lateAfter = time.Millisecond

// meter collects the measurements of one process. It is safe for concurrent use.
type meter struct {
	leases []*redlock.Lease // held for the whole run
	paced  bool             // the load has a rate
	cpu    time.Duration    // CPU time at the start of the interval

	mu         sync.Mutex // guards the fields below
	begin      time.Time  // begin and end bound the measurement
	end        time.Time
	now        *Result // the current interval
	workers    []int64 // locks acquired by each worker
	waited     Latency // the waiting times of the locks that were still due at the end
	unfinished int64   // how many of those exceeded unfinishedAfter
}

func newMeter(l Load) *meter {
	return &meter{paced: l.Rate > 0, workers: make([]int64, l.Workers), now: newResult(Load{}), waited: Latency{}}
}

// measure sets the period in which events are counted. The bounds are explicit because the goroutine
// that collects the results can be scheduled late when there are many workers.
func (m *meter) measure(begin, end time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.begin, m.end = begin, end
}

// count calls add with m.mu held, unless the current time is outside the measured period.
func (m *meter) count(add func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if now := time.Now(); !now.Before(m.begin) && now.Before(m.end) {
		add()
	}
}

// record counts one lock-and-unlock cycle of a worker.
func (m *meter) record(c load.Cycle) {
	if c.Abandoned { // last counts it as still waiting
		return
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(m.begin):
	case !now.Before(m.end): // The lock was due in time, but last has not been called yet.
		m.recordWait(c.Lock, 1)
	case !c.Locked:
		m.now.Errors["lock: "+kindOf(c.Err)]++
	default:
		m.now.Locks++
		if m.paced && c.Late > max(lateAfter, c.Lock/4) {
			m.now.Late++
		}
		m.workers[c.Worker]++
		m.now.Lock.record(c.Lock)
		m.now.Unlock.record(c.Unlock)
		if c.Err != nil {
			m.now.Errors["unlock: "+kindOf(c.Err)]++
		}
	}
}

// recordWait counts locks that were still due at the end. Without a rate, every worker is always in the
// middle of a call, so only a long wait means anything. m.mu must be held.
func (m *meter) recordWait(waited time.Duration, count int64) {
	if waited > unfinishedAfter {
		m.unfinished += count
	}
	if m.paced || waited > unfinishedAfter {
		m.waited.recordMany(waited, count)
	}
}

// kindOf returns the text of the sentinel error that err matches.
func kindOf(err error) string {
	for _, known := range []error{redlock.ErrNoQuorum, redlock.ErrHeld, redlock.ErrExpired, redlock.ErrLost} {
		if errors.Is(err, known) {
			return prefix.Trim(known.Error())
		}
	}
	return err.Error()
}

// observer counts what only the library can see: rounds, handoffs and each node's responses.
func (m *meter) observer() *redlock.Observer {
	return &redlock.Observer{
		Locked: func(_ context.Context, l redlock.Locked) {
			m.count(func() {
				m.now.Rounds += int64(l.Rounds)
				if l.Handoff {
					m.now.Handoffs++
				}
			})
		},
		Answered: func(_ context.Context, a redlock.Answer) {
			m.count(func() { m.now.node(a.Addr).record(a) })
		},
	}
}

// next starts a new interval and returns the result of the previous one. It must not be called
// concurrently.
func (m *meter) next() *Result {
	m.mu.Lock()
	defer m.mu.Unlock()
	cpu := load.ProcessorTime()
	over := m.now
	over.Memory = load.Memory()
	over.CPU = float64((cpu - m.cpu).Microseconds())
	m.now = newResult(Load{})
	m.cpu = cpu
	return over
}

// last returns the final interval, including the totals that are known only at the end.
func (m *meter) last(workers *load.Generator) *Result {
	waited, unfinished := m.stop(workers)

	r := m.next()
	r.PerWorker = m.workers[:max(1, workers.Workers())]
	r.Waited = waited
	r.Unfinished = unfinished
	r.OutOfWorkers = workers.Exhausted()
	for _, lease := range m.leases {
		if lease.Err() != nil {
			r.Others.Lost++
		}
	}
	return r
}

// stop ends the measurement. It returns the waiting times of the locks that are still due, and how many of
// them count as unfinished.
func (m *meter) stop(workers *load.Generator) (Latency, int64) {
	m.mu.Lock() // Workers block in record, so they cannot work off the backlog while it is counted.
	defer m.mu.Unlock()

	for _, waited := range workers.Waiting() {
		m.recordWait(waited, 1)
	}
	workers.Backlog(func(waited time.Duration, count int64) {
		m.recordWait(waited, count)
		if waited > lateAfter {
			m.now.Late += count
		}
	})

	// Nothing counts from now on.
	waited := m.waited
	m.waited = Latency{}
	m.begin, m.end = time.Time{}, time.Time{}
	return waited, m.unfinished
}
