package redlock

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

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
		l.minute, l.admitted = clock.Window{Start: now, Length: time.Minute}, 0
	}
	if l.admitted == waitLinesPerMinute {
		l.omitted++
		return waitLine{}
	}
	line := waitLine{admitted: true, omitted: l.omitted}
	l.admitted, l.omitted = l.admitted+1, 0
	return line
}
