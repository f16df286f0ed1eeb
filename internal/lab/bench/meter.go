package bench

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/redlock"
)

// meter collects the measurements of one process. It is safe for concurrent use.
type meter struct {
	leases []*redlock.Lease // held for the whole run
	cpu    time.Duration    // CPU time at the start of the interval

	mu      sync.Mutex // guards the fields below
	begin   time.Time  // begin and end bound the measurement
	end     time.Time
	now     *Result // the current interval
	workers []int64 // locks acquired by each worker
}

func newMeter(workers int) *meter {
	return &meter{workers: make([]int64, workers), now: newResult(Load{})}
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

// record counts a cycle of a worker.
func (m *meter) record(c load.Cycle) {
	if c.Abandoned { // last counts it as still waiting
		return
	}
	m.count(func() {
		if !c.Locked {
			m.now.Errors["lock: "+kindOf(c.Err)]++
			return
		}
		m.now.Locks++
		m.workers[c.Worker]++
		m.now.Lock.record(c.Lock)
		m.now.Unlock.record(c.Unlock)
		if c.Err != nil {
			m.now.Errors["unlock: "+kindOf(c.Err)]++
		}
	})
}

// kindOf returns the text of the sentinel error that err matches.
func kindOf(err error) string {
	for _, known := range []error{redlock.ErrNoQuorum, redlock.ErrHeld, redlock.ErrExpired, redlock.ErrLost} {
		if errors.Is(err, known) {
			return strings.TrimPrefix(known.Error(), "redlock: ")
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

// last stops counting and returns the final interval, including the totals that are known only at
// the end. waiting lists how long each pending Lock call has been blocked.
func (m *meter) last(waiting []time.Duration) *Result {
	m.measure(time.Time{}, time.Time{})
	r := m.next()
	r.PerWorker = m.workers
	for _, waited := range waiting {
		if waited > unfinishedAfter {
			r.Waited.record(waited)
		}
	}
	for _, lease := range m.leases {
		if lease.Err() != nil {
			r.Others.Lost++
		}
	}
	return r
}
