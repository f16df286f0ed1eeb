package testutil

import (
	"strings"
	"sync"
)

// Buffer collects output. It is safe for concurrent use.
type Buffer struct {
	mu   sync.Mutex
	text strings.Builder // guarded by mu
}

// Write appends p to the buffer.
func (b *Buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

// String returns everything written so far.
func (b *Buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// Block makes Write and String block until resume is called, like a pipe that nobody reads.
func (b *Buffer) Block() (resume func()) {
	b.mu.Lock()
	return b.mu.Unlock
}
