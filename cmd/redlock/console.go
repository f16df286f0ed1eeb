package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"

	"github.com/spf13/cobra"

	"github.com/quorumlock/quorumlock/internal/logqueue"
)

// This file keeps a pager or a stopped terminal from delaying a run with faults. Its clients and its cleanup
// would otherwise wait for the output.

// maxBacklog is how many events may wait for an output. A command's lines take at most 4 KiB each.
const maxBacklog = 10_000

// withConsole calls run with outputs that never block, and then waits until they have been read. After an
// interrupt it waits only briefly, and prints on standard error any results that have not been read.
func withConsole(cmd *cobra.Command, run func() error) error {
	stdout := &stream{w: cmd.OutOrStdout()}
	stderr := &stream{w: cmd.ErrOrStderr()}
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)
	defer cmd.SetOut(stdout.w)
	defer cmd.SetErr(stderr.w)

	// Lines for one terminal must stay in order. Otherwise, neither output may wait for the other.
	stderr.backlog = newBacklog(stderr.w)
	stdout.backlog = stderr.backlog
	isSeparate := !isSameOutput(stdout.w, stderr.w)
	if isSeparate {
		stdout.backlog = newBacklog(lossy(stderr))
	}

	err := run()
	if isSeparate && !stdout.finish(cmd.Context()) {
		fmt.Fprintf(stderr, "redlock: %v\n%s", errNotRead, stdout.unreadResults())
	}
	stderr.finish(cmd.Context())
	return err
}

func isSameOutput(a, b io.Writer) bool {
	fileA, isFileA := a.(*os.File)
	fileB, isFileB := b.(*os.File)
	if !isFileA || !isFileB {
		return a == b
	}
	infoA, _ := fileA.Stat()
	infoB, _ := fileB.Stat()
	return os.SameFile(infoA, infoB)
}

// A backlog holds the writes that an output has not accepted yet.
type backlog struct {
	queue       *logqueue.Queue[func()]
	skipsEvents atomic.Bool
}

// newBacklog returns a backlog that tells notices when it has dropped events.
func newBacklog(notices io.Writer) *backlog {
	return &backlog{queue: logqueue.New(maxBacklog, func(write func()) { write() }, func(dropped int) func() {
		return func() {
			fmt.Fprintf(notices, "redlock: lines dropped while the output was blocked: %d\n", dropped)
		}
	})}
}

// finish waits until everything has been written, and reports whether it has. Once ctx is done, it allows a
// second for that, and then another for the results alone.
func (b *backlog) finish(ctx context.Context) bool {
	if b.queue.Wait(ctx) || b.queue.Flush() {
		return true
	}
	b.skipsEvents.Store(true)
	return b.queue.Flush()
}

// A stream is an output whose writes are queued. It never drops them, so it is for results; see [lossy].
type stream struct {
	w io.Writer
	*backlog

	mu     sync.Mutex // guards the fields below
	unread []byte     // the results that have not been written
	err    error      // of the latest write to w
}

// Write queues text, and returns the error of an earlier write.
func (s *stream) Write(text []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unread = append(s.unread, text...)

	result := string(text)
	s.queue.Keep(func() {
		s.write(result)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.unread = s.unread[len(result):]
	})
	return len(text), s.err
}

func (s *stream) write(text string) {
	_, err := io.WriteString(s.w, text)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
}

func (s *stream) unreadResults() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return string(s.unread)
}

// lossy returns a writer for events. If w is a stream, they are dropped while its backlog is full.
func lossy(w io.Writer) io.Writer {
	if s, ok := w.(*stream); ok {
		return eventStream{s}
	}
	return w
}

type eventStream struct{ *stream }

func (s eventStream) Write(text []byte) (int, error) {
	event := string(text)
	s.queue.Add(func() {
		if !s.skipsEvents.Load() {
			s.write(event)
		}
	})

	s.mu.Lock()
	defer s.mu.Unlock()
	return len(text), s.err
}

// unqueued returns the output behind w, which may be a stream.
func unqueued(w io.Writer) io.Writer {
	if s, ok := w.(*stream); ok {
		return s.w
	}
	return w
}
