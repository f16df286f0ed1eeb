//go:build !linux

package delay

import "time"

// timer uses Go's timers, which kqueue does not round to milliseconds.
type timer struct{}

func newTimer() timer               { return timer{} }
func (timer) sleep(d time.Duration) { time.Sleep(d) }
func (timer) close()                {}
