package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/logqueue"
)

// A write blocks if nobody is reading the pipe or the terminal is stopped. This file ensures that a
// subcommand cannot get stuck in such a write while it has cleanup to do.

var errNotRead = errors.New("interrupted while the output was blocked")

// maxBacklog is how many events may wait for an output. A command's lines take at most 4 KiB each.
const maxBacklog = 10_000

// An outlet queues what is written to w. It is safe for concurrent use.
type outlet struct {
	w io.Writer
	*backlog

	mu     sync.Mutex // guards the fields below
	unread []byte     // the results that have not been written
	err    error      // of the latest write to w
}

// A backlog holds the writes that have not been accepted yet. Outlets that share one stay in order.
type backlog struct {
	queue       *logqueue.Queue[func()]
	skipsEvents atomic.Bool
}

func newOutlet(w io.Writer) *outlet { return &outlet{w: w, backlog: newBacklog(w)} }

// newBacklog returns a backlog that tells notices when it has dropped events.
func newBacklog(notices io.Writer) *backlog {
	return &backlog{queue: logqueue.New(maxBacklog, func(write func()) { write() }, func(dropped int) func() {
		return func() {
			fmt.Fprintf(notices, "redlock: lines dropped while the output was blocked: %d\n", dropped)
		}
	})}
}

// Write queues a result, which is never dropped. It returns the error of an earlier write.
func (o *outlet) Write(text []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.unread = append(o.unread, text...)

	result := string(text)
	o.queue.Keep(func() {
		o.write(result)
		o.mu.Lock()
		defer o.mu.Unlock()
		o.unread = o.unread[len(result):]
	})
	return len(text), o.err
}

// writeEvent is like Write, but drops the text if the backlog is full.
func (o *outlet) writeEvent(text []byte) (int, error) {
	event := string(text)
	o.queue.Add(func() {
		if !o.skipsEvents.Load() {
			o.write(event)
		}
	})
	return len(text), o.lastError()
}

// writeMessage is like writeEvent, but waits up to a second for text to be written, so that a prompt appears
// before its answer is read, and messages stay in order with standard output.
func (o *outlet) writeMessage(text []byte) (int, error) {
	defer o.queue.Flush()
	return o.writeEvent(text)
}

// print writes a result, and waits until it has been written, or for a second after ctx is canceled.
func (o *outlet) print(ctx context.Context, text string) error {
	_, _ = io.WriteString(o, text)
	if !o.wait(ctx) {
		return errNotRead
	}
	return o.lastError()
}

// wait waits until everything has been written, or for a second after ctx is canceled. It reports whether
// everything has been written.
func (b *backlog) wait(ctx context.Context) bool { return b.queue.Wait(ctx) || b.queue.Flush() }

func (o *outlet) write(text string) {
	_, err := io.WriteString(o.w, text)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.err = err
}

func (o *outlet) lastError() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.err
}

func (o *outlet) unreadResults() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return string(o.unread)
}

// messages returns a writer that calls [outlet.writeMessage].
func (o *outlet) messages() io.Writer { return writerFunc(o.writeMessage) }

// lossy returns a writer for events, which calls [outlet.writeEvent] if w is an outlet.
func lossy(w io.Writer) io.Writer {
	if o, ok := w.(*outlet); ok {
		return writerFunc(o.writeEvent)
	}
	return w
}

// unqueued returns the writer behind w, which may be an outlet.
func unqueued(w io.Writer) io.Writer {
	if o, ok := w.(*outlet); ok {
		return o.w
	}
	return w
}

type writerFunc func(text []byte) (int, error)

func (f writerFunc) Write(text []byte) (int, error) { return f(text) }

// outputKind indicates whether data written to an output can be read by anyone.
type outputKind int

const (
	usableOutput outputKind = iota
	nullOutput              // redirected to the null device
	closedOutput            // already closed when the process started
)

// discards returns the kind of w. A write to a closed standard output does not fail, because Go's
// runtime opens the null device in its place. The runtime opens it read-write, whereas a shell
// redirection opens it write-only.
func discards(w io.Writer) outputKind {
	f, isFile := w.(*os.File)
	if !isFile {
		return usableOutput
	}
	own, err := f.Stat()
	null, _ := os.Stat(os.DevNull)
	if err != nil || !os.SameFile(own, null) {
		return usableOutput
	}
	if flags, _ := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0); flags&unix.O_ACCMODE == unix.O_RDWR {
		return closedOutput
	}
	return nullOutput
}
