// Package logqueue decouples logging from an output that may block, as standard error does when
// nothing reads its pipe or the terminal is stopped. Leases and cleanup must never wait for such an
// output.
package logqueue

import (
	"sync"
	"time"
)

// FlushTimeout is how long [Queue.Flush] waits for an output that blocks.
const FlushTimeout = time.Second

// Queue is a bounded queue of lines, which one goroutine writes in order. The goroutine exists only
// while there are lines, so a Queue needs no Close. A Queue is safe for concurrent use.
type Queue[Line any] struct {
	limit      int
	write      func(Line)
	dropNotice func(dropped int) Line

	mu      sync.Mutex    // guards the fields below; it is never held during a write
	lines   []Line        // that the goroutine has not taken yet
	dropped int           // lines that found the queue full since the last notice
	drained chan struct{} // closed when the goroutine ends; nil while there is no goroutine
}

// New returns a queue that passes its lines to write. At most limit lines wait, and further lines
// are dropped. dropNotice makes the line that is written in their place.
func New[Line any](limit int, write func(Line), dropNotice func(dropped int) Line) *Queue[Line] {
	return &Queue[Line]{limit: limit, write: write, dropNotice: dropNotice}
}

// Add queues a line, or drops it if the queue is full. Add does not block, so the caller may hold
// any mutex.
func (q *Queue[Line]) Add(line Line) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.lines) == q.limit {
		q.dropped++
		return
	}
	q.lines = append(q.lines, line)
	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.drain()
	}
}

// Flush waits until all lines are written, but for at most [FlushTimeout]. It reports whether they
// are written.
func (q *Queue[Line]) Flush() bool {
	q.mu.Lock()
	drained := q.drained
	q.mu.Unlock()
	if drained == nil {
		return true
	}
	select {
	case <-drained:
		return true
	case <-time.After(FlushTimeout):
		return false
	}
}

// drain writes lines until the queue is empty.
func (q *Queue[Line]) drain() {
	for lines := q.take(); len(lines) > 0; lines = q.take() {
		for _, line := range lines {
			q.write(line)
		}
	}
}

// take empties the queue. If take returns no lines, drain must return, because the next call of Add
// starts another goroutine.
func (q *Queue[Line]) take() []Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	lines := q.lines
	if q.dropped > 0 {
		lines = append(lines, q.dropNotice(q.dropped))
	}
	q.lines, q.dropped = nil, 0
	if len(lines) == 0 {
		close(q.drained)
		q.drained = nil
	}
	return lines
}
