package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"time"
)

// A write blocks when nobody reads a pipe, or a terminal is stopped. This file sees to it that no
// verb is stuck there while it has something to clean up.

// patience is how long a write may block when the verb has other things to do.
const patience = time.Second

var errNotRead = errors.New("interrupted while nobody read the output")

// write writes text to w. When ctx has ended, it waits only a little longer; then the write may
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
	case <-time.After(patience):
		return errNotRead
	}
}

// messages is the stderr of a verb that is at work. A Write waits only a little, and a line is
// dropped while an earlier one is stuck. It is safe for concurrent use.
type messages struct {
	w       io.Writer
	writing chan struct{} // has a value while a write is under way
}

func newMessages(w io.Writer) *messages { return &messages{w: w, writing: make(chan struct{}, 1)} }

// Write never fails: nothing depends on a message.
func (m *messages) Write(line []byte) (int, error) {
	late := time.After(patience)
	select {
	case m.writing <- struct{}{}:
	case <-late:
		return len(line), nil
	}
	done := make(chan struct{})
	go func(line []byte) { // it ends with the write, or with the process
		_, _ = m.w.Write(line)
		<-m.writing
		close(done)
	}(bytes.Clone(line))
	select {
	case <-done:
	case <-late:
	}
	return len(line), nil
}
