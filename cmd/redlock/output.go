package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/logqueue"
)

// A write blocks if nobody is reading the pipe or the terminal is stopped. This file ensures that a
// subcommand cannot get stuck in such a write while it has cleanup to do.

var errNotRead = errors.New("interrupted while the output was blocked")

// write writes text to w. After ctx is canceled, it waits one more second and then returns, even if
// the write is still in progress.
func write(ctx context.Context, w io.Writer, text []byte) error {
	done := make(chan error, 1)
	go func() { // runs until the write returns or the process exits
		_, err := w.Write(text)
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-done:
		return err
	case <-time.After(logqueue.FlushTimeout):
		return errNotRead
	}
}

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

// maxMessages is the maximum number of lines to queue while standard error is blocked.
const maxMessages = 64

// messages wraps the standard error of a running subcommand so that it cannot block indefinitely. It
// is safe for concurrent use.
type messages struct{ queue *logqueue.Queue[string] }

func newMessages(w io.Writer) messages {
	write := func(text string) { _, _ = io.WriteString(w, text) }
	return messages{logqueue.New(maxMessages, write, func(dropped int) string {
		return fmt.Sprintf("redlock: messages dropped while standard error was blocked: %d\n", dropped)
	})}
}

// Write waits up to a second for text to be written, so that a prompt appears before its answer is
// read and messages stay in order with standard output. It never fails, because nothing depends on a
// message being delivered.
func (m messages) Write(text []byte) (int, error) {
	m.queue.Add(string(text))
	m.queue.Flush()
	return len(text), nil
}
