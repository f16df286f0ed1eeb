package delay

import (
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// timer sleeps on a timerfd, which wakes Go's network poller within tens of microseconds and
// blocks no thread. If the kernel offers none, it falls back to Go's timers.
type timer struct {
	fd   int
	file *os.File // nil without a timerfd
}

func newTimer() timer {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return timer{}
	}
	return timer{fd, os.NewFile(uintptr(fd), "timerfd")}
}

func (t timer) sleep(d time.Duration) {
	if d <= 0 {
		return
	}
	if t.file == nil || unix.TimerfdSettime(t.fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(d))}, nil) != nil {
		time.Sleep(d)
		return
	}
	var expirations [8]byte
	_, _ = t.file.Read(expirations[:])
}

func (t timer) close() { _ = t.file.Close() }
