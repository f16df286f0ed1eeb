package redlock

import "sync"

// signal wakes a single waiting goroutine. It buffers one notification.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

// notify never blocks. It is a no-op if s is nil or already has a pending notification.
func (s signal) notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// signalPool recycles the signals on which callers wait for a round, saving one channel allocation
// per lock.
//
// A recycled signal never receives a stale notification: notifications are sent through
// [attempt.decided] with the attempt's mu held, and the waiting goroutine clears that field under
// the same mutex. The pool is per core rather than global, because a channel must not move between
// testing/synctest bubbles.
type signalPool struct{ free sync.Pool }

func (p *signalPool) borrow() signal {
	if s, ok := p.free.Get().(signal); ok {
		return s
	}
	return newSignal()
}

func (p *signalPool) giveBack(s signal) {
	select {
	case <-s: // Drain a notification that arrived after the caller stopped waiting.
	default:
	}
	p.free.Put(s)
}
