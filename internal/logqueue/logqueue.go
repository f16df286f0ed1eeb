// Package logqueue decouples logging from an output that may block, as standard error does when its
// pipe is not being read or the terminal is stopped. Leases and cleanup must never wait for such an
// output.
package logqueue

import (
	"context"
	"sync"
	"time"
)

// FlushTimeout is how long [Queue.Flush] waits for a blocked output.
const FlushTimeout = time.Second

// Queue is a bounded queue of lines that are written in order by a single goroutine. The goroutine
// runs only while the queue is not empty, so a Queue does not need to be closed. A Queue is safe for
// concurrent use.
type Queue[Line any] struct {
	limit      int
	write      func(Line)
	dropNotice func(dropped int) Line

	mu      sync.Mutex    // guards the fields below; it is never held during a write
	lines   []Line        // lines that the goroutine has not picked up yet
	dropped int           // number of lines dropped since the last notice
	drained chan struct{} // closed when the goroutine exits; nil if it is not running
}

// New returns a queue that passes its lines to write. It buffers at most limit lines and drops any
// others. dropNotice creates the line that is written in place of the dropped ones.
func New[Line any](limit int, write func(Line), dropNotice func(dropped int) Line) *Queue[Line] {
	return &Queue[Line]{limit: limit, write: write, dropNotice: dropNotice}
}

// Add queues a line, or drops it if the queue is full. Add does not block, so the caller may hold
// any mutex.
func (q *Queue[Line]) Add(line Line) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.lines) >= q.limit {
		q.dropped++
		return
	}
	q.push(line)
}

// Keep is like Add, but queues the line even if the queue is full. It is for the few lines that must not be lost.
func (q *Queue[Line]) Keep(line Line) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.noteDropped()
	q.push(line)
}

// push queues a line, and starts the goroutine if necessary. mu must be held.
func (q *Queue[Line]) push(line Line) {
	q.lines = append(q.lines, line)
	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.drain()
	}
}

// Flush blocks until all lines have been written or [FlushTimeout] elapses. It reports whether all
// lines were written.
func (q *Queue[Line]) Flush() bool {
	ctx, cancel := context.WithTimeout(context.Background(), FlushTimeout)
	defer cancel()
	return q.Wait(ctx)
}

// Wait is like Flush, but gives up only when ctx is done.
func (q *Queue[Line]) Wait(ctx context.Context) bool {
	q.mu.Lock()
	drained := q.drained
	q.mu.Unlock()
	if drained == nil {
		return true
	}
	select {
	case <-drained:
		return true
	case <-ctx.Done():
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

// take empties the queue. If take returns no lines, drain must return, because the next call to Add
// starts another goroutine.
func (q *Queue[Line]) take() []Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.noteDropped()
	lines := q.lines
	q.lines = nil
	if len(lines) == 0 {
		close(q.drained)
		q.drained = nil
	}
	return lines
}

// noteDropped queues a notice for the lines that have been dropped, if any. mu must be held.
func (q *Queue[Line]) noteDropped() {
	if q.dropped > 0 {
		q.lines = append(q.lines, q.dropNotice(q.dropped))
		q.dropped = 0
	}
}
