package benchrun

import (
	"time"

	"golang.org/x/sys/unix"
)

// SleepUntil sleeps in a system call, which blocks a thread but is accurate to tens of microseconds.
// Go's timers fire up to a millisecond late in a process that is also receiving messages.
func SleepUntil(due time.Time) {
	for left := time.Until(due); left > 0; left = time.Until(due) {
		timeout := unix.NsecToTimeval(left.Nanoseconds())
		_, _ = unix.Select(0, nil, nil, nil, &timeout) // A signal may interrupt it.
	}
}
