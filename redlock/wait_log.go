package redlock

import (
	"cmp"
	"errors"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file tells the logger and the observer why calls are waiting.

// How long a call waits before the reason is reported to the logger and the observer.
const (
	reportAfter         = 2 * time.Second
	reportNoQuorumAfter = 500 * time.Millisecond // shorter, because an outage needs an operator's attention
)

// waitReports returns one function for each call whose reason for waiting has changed. The
// functions notify the observer and the logger. The observer is user code, so they must be called
// after mu is unlocked. mu must be held, and may be released temporarily.
func (c *core) waitReports(now clock.Instant) []func() {
	s := waitSurvey{now: now, blocked: c.limiter.whyBlocked(), yielder: yielder{core: c}}
	for q := range c.eachQueue {
		if !q.waiters.isEmpty() && !c.isClosed() {
			s.visit(q)
		}
	}

	if !s.sawOutage && s.blocked == nil {
		c.waitLog.outage = "" // The outage is over, so log the next one even if it has the same cause.
	}
	return s.reports
}

// waitSurvey is the state of one call to waitReports. Its methods need the core's mu.
type waitSurvey struct {
	yielder
	now     clock.Instant
	blocked *failure // the result of [concurrencyLimiter.whyBlocked]

	// During an outage all calls share one failure, so the last diagnosis is reused.
	failure, diagnosis *failure
	reason             string // diagnosis.kind()

	sawOutage bool
	reports   []func()
}

// visit reports the callers in q that have waited long enough, and have not been told the current reason.
func (s *waitSurvey) visit(q *localQueue) {
	first := q.waiters.first
	why := cmp.Or(q.waitReason(first, s.blocked), s.blocked)
	if why == nil {
		return
	}

	isHeld := errors.Is(why.cause, ErrHeld)
	after := reportAfter
	if !isHeld && why != overloaded { // An overload is not an outage, because the nodes are still granting locks.
		after = reportNoQuorumAfter
	}
	if s.now.Sub(first.began) < after { // The queue is FIFO, so no other waiter is due either.
		return
	}
	s.sawOutage = s.sawOutage || !isHeld

	s.diagnose(why)
	if q.reported == nil || q.reported.reason != s.reason {
		q.reported = &reportedReason{reason: s.reason}
	}
	for w := q.nextToNotify(); w != nil && s.now.Sub(w.began) >= after; w = q.nextToNotify() {
		q.reported.upTo = w
		s.report(w, w == first, isHeld)
		s.step()
	}
}

func (s *waitSurvey) diagnose(why *failure) {
	if why != s.failure {
		s.failure = why
		s.diagnosis = s.core.diagnose(why)
		s.reason = s.diagnosis.kind()
	}
}

// report adds a report of the current diagnosis for w. Only the first waiter of a queue is logged.
func (s *waitSurvey) report(w *waiter, isFirst, isHeld bool) {
	if w.reason == s.reason { // LockAll has already reported it for another key.
		return
	}
	w.reason = s.reason

	var log waitLine
	isRoutine := isHeld && w.campaigns
	if isFirst && !w.quiet && !isRoutine {
		log = s.core.waitLog.admit(s.now, s.reason, isHeld)
	}

	why := s.diagnosis
	waited := s.now.Sub(w.began)
	s.reports = append(s.reports, func() { w.reportWaiting(why, waited, log) })
}

// reportedReason records the wait reason that watch last reported for a queue, and how far down the
// queue it has got.
type reportedReason struct {
	reason string
	upTo   *waiter // the last waiter for which reason was reported, or nil
}

// nextToNotify returns the first waiter for which the queue's reason has not been reported, or nil.
func (q *localQueue) nextToNotify() *waiter {
	if known := q.reported.upTo; known != nil {
		return known.behind
	}
	return q.waiters.first
}

// reportFailure reports why a call is still waiting after a failed round, provided that it has waited
// for at least after and the reason has changed. It is the counterpart of waitReports for calls
// that do not queue.
func (c *call) reportFailure(failed *failure, after time.Duration) {
	failed = c.locker.diagnose(failed)
	reason := failed.kind()
	waited := clock.Now().Sub(c.began)
	if waited < after || reason == c.reason {
		return
	}
	c.reason = reason

	c.locker.mu.Lock()
	log := c.locker.waitLog.admit(clock.Now(), reason, errors.Is(failed.cause, ErrHeld))
	c.locker.mu.Unlock()
	c.reportWaiting(failed, waited, log)
}

// reportWaiting tells the observer why the call is waiting, and logs the reason if the rate limit
// admitted the line.
func (c *call) reportWaiting(why *failure, waited time.Duration, log waitLine) {
	l, key := c.locker, c.resource.name
	if c.record == nil && !log.admitted {
		return
	}

	err := l.errorOf(c.op, key, why)
	if r := c.record; r != nil && r.observer.Waiting != nil {
		r.observer.Waiting(r.ctx, Waiting{Key: key, Waited: waited, Err: err})
	}

	if !log.admitted {
		return
	}
	if c.campaigns { // This tells chaos that the call never gives up. Callers and observers get the error from Lock.
		err = l.errorOf(opElect, key, why)
	}
	fields := []any{"key", key, "waited", waited.Round(time.Second / 10), "reason", err.Error()}
	if log.omitted > 0 {
		fields = append(fields, "omitted", log.omitted)
	}
	l.cfg.Logger.Warn("redlock: still waiting for a lock", fields...)
}

// waitLinesPerMinute is the rate limit for log lines about waiting calls. It applies separately to
// held keys and to outages, so that contention on many keys cannot hide an outage.
const waitLinesPerMinute = 10

// waitLog decides which waits are logged. It is guarded by the core's mu.
type waitLog struct {
	outage                 string // cause of the current outage if it has been reported, or empty
	heldLines, outageLines lineLimit
}

// waitLine is the rate limiter's decision about one log line.
type waitLine struct {
	admitted bool
	omitted  int // number of lines of this kind suppressed since the last one was logged
}

// admit decides whether to log a call's reason for waiting. held is true if another owner holds the
// key. Otherwise the reason is an outage, which is logged once rather than once per call.
func (l *waitLog) admit(now clock.Instant, reason string, held bool) waitLine {
	if held {
		return l.heldLines.admit(now)
	}
	if reason == l.outage {
		return waitLine{}
	}
	l.outage = reason
	return l.outageLines.admit(now)
}

// lineLimit is a rate limiter with a fixed window of one minute.
type lineLimit struct {
	minute            clock.Window
	admitted, omitted int
}

func (l *lineLimit) admit(now clock.Instant) waitLine {
	if l.minute.Left(now) == 0 {
		l.minute = clock.Window{Start: now, Length: time.Minute}
		l.admitted = 0
	}
	if l.admitted == waitLinesPerMinute {
		l.omitted++
		return waitLine{}
	}

	line := waitLine{admitted: true, omitted: l.omitted}
	l.admitted++
	l.omitted = 0
	return line
}
