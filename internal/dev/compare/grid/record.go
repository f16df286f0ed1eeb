package grid

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file records a scene's measures. In every measure, less is better: it is a number of seconds, a
// share, another number, or 1 for something that went wrong. The first word of its name says which.

const (
	strandedMeasure    = "seconds locked without a holder"
	unprotectedMeasure = "seconds free despite a holder"
)

// recordAftermath records the measures that all scenes have in common.
func (s *scene) recordAftermath() {
	s.drain()
	if !s.hasRecordedUsage {
		s.recordUsage("", 1)
	}

	stranded, unprotected := s.keys.finish()
	s.record(strandedMeasure, stranded.Seconds())
	s.record(unprotectedMeasure, unprotected.Seconds())
}

// recordUsage records what has reached the average node since [scene.takeUsage], divided by units. per
// names the unit. The executed commands include those that scripts call, which some services bill.
func (s *scene) recordUsage(per string, units float64) {
	usage := s.takeUsage()
	units *= float64(s.setup.nodes)

	s.record("number of commands sent"+per, float64(usage.Commands)/units)
	s.record("number of commands executed"+per, float64(usage.Commands+usage.ScriptCommands)/units)
	s.record("number of kilobytes sent"+per, float64(usage.Bytes)/1000/units)
	s.hasRecordedUsage = true
}

// takeUsage waits for the requests in flight, and returns the usage of all servers since the previous call.
func (s *scene) takeUsage() (total memory.Usage) {
	s.drain()

	servers := s.servers
	if s.group != nil {
		servers = s.group.Servers
	}
	for _, server := range servers {
		usage := server.TakeUsage()
		total.Commands += usage.Commands
		total.ScriptCommands += usage.ScriptCommands
		total.Bytes += usage.Bytes
	}
	return total
}

func (s *scene) drain() {
	for _, n := range s.networks {
		n.Drain()
	}
}

// recordLeftKey records how long the key remains unavailable to others after the process has exited.
func (s *scene) recordLeftKey() {
	time.Sleep(s.setup.rtt + s.setup.slowRTT + 10*ms) // Requests may still be in flight.
	s.record("seconds that the key stays locked", lockedFor(s.masters(), s.key).Seconds())
}

func (s *scene) recordLost(leases []*redlock.Lease) {
	lost := 0.0
	for _, lease := range leases {
		if lease.Err() != nil {
			lost++
		}
	}
	s.record("share of leases lost", lost/float64(len(leases)))
}

// recordCall records the result of a call and its duration. A call that succeeds may take longer than
// one that used to fail, so each result has a duration of its own.
func (s *scene) recordCall(name string, began time.Time, err error) {
	result := "succeeds"
	if err != nil {
		result = "fails"
		s.record(name+" fails", 1)
		s.record(name+" fails with "+kindOf(err), 1)
	}
	s.record("seconds until "+name+" "+result, time.Since(began).Seconds())
}

// kindOf names the error that a program would match first.
func kindOf(err error) string {
	switch {
	case errors.Is(err, redlock.ErrLost):
		return "ErrLost"
	case errors.Is(err, redlock.ErrHeld):
		return "ErrHeld"
	case errors.Is(err, redlock.ErrNoQuorum):
		return "ErrNoQuorum"
	}
	return "another error"
}

func (s *scene) record(measure string, value float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen[measure] = value
}

// tally counts the calls that went badly. It is safe for concurrent use.
type tally struct{ bad, all atomic.Int64 }

func (t *tally) add(isBad bool) {
	t.all.Add(1)
	if isBad {
		t.bad.Add(1)
	}
}

func (t *tally) share() float64 { return float64(t.bad.Load()) / float64(max(1, t.all.Load())) }

// logCounter counts the records that a slog handler writes.
type logCounter struct{ atomic.Int64 }

func (c *logCounter) Write(record []byte) (int, error) {
	c.Add(1)
	return len(record), nil
}
