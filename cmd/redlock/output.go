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

// A write blocks when nobody reads a pipe, or a terminal is stopped. This file sees to it that no
// subcommand is stuck there while it has something to clean up.

var errNotRead = errors.New("interrupted while the output was blocked")

// write writes text to w. When ctx has ended, it waits one more second; then the write may
// still be under way.
func write(ctx context.Context, w io.Writer, text []byte) error {
	done := make(chan error, 1)
	go func() { // it ends with the write, or with the process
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

// outputKind says whether what is written to an output can reach anybody.
type outputKind int

const (
	usableOutput outputKind = iota
	nullOutput              // it was redirected to the null device
	closedOutput            // it was closed when the process began
)

// discards returns the kind of w. A write to a closed standard output does not fail, because Go's
// runtime opens the null device in its place. It opens that for reading too, which a shell does
// not.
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

// maxMessages is how many lines may wait for a standard error that blocks.
const maxMessages = 64

// messages is the standard error of a subcommand that is at work. It is safe for concurrent use.
type messages struct{ queue *logqueue.Queue[string] }

func newMessages(w io.Writer) messages {
	write := func(text string) { _, _ = io.WriteString(w, text) }
	return messages{logqueue.New(maxMessages, write, func(dropped int) string {
		return fmt.Sprintf("redlock: messages dropped while standard error was blocked: %d\n", dropped)
	})}
}

// Write waits up to a second until text is written, so that a question appears before its answer is
// read, and messages keep their order with the standard output. Write never fails, because nothing
// depends on a message.
func (m messages) Write(text []byte) (int, error) {
	m.queue.Add(string(text))
	m.queue.Flush()
	return len(text), nil
}
