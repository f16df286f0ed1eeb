package runner

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	maxMessages = 64 // of one command, that wait to be written
	// lastWords is how long a process that is about to exit waits for its standard error.
	lastWords = time.Second
)

// messages writes lines for the user in a goroutine of its own, so that neither the lock nor the
// command waits for a standard error that nobody reads. It is safe for concurrent use.
type messages struct {
	write func(line string)
	most  int // lines that may wait; further ones are dropped

	mu      sync.Mutex
	waiting []string      // guarded by mu
	dropped int           // guarded by mu; lines that came while waiting was full
	written chan struct{} // guarded by mu; closed when the goroutine ends; nil: there is none
}

func newMessages(write func(line string), most int) *messages {
	return &messages{write: write, most: most}
}

// add queues a line. It does not block.
func (m *messages) add(line string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.waiting) == m.most {
		m.dropped++
		return
	}
	m.waiting = append(m.waiting, line)
	if m.written == nil {
		m.written = make(chan struct{})
		go func() {
			for lines := m.take(); len(lines) > 0; lines = m.take() {
				for _, line := range lines {
					m.write(line)
				}
			}
		}()
	}
}

// take returns the lines that wait. If there are none, the goroutine that writes must end.
func (m *messages) take() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	lines := m.waiting
	if m.dropped > 0 {
		lines = append(lines, fmt.Sprintf("messages dropped while standard error was blocked: %d", m.dropped))
	}
	m.waiting, m.dropped = nil, 0
	if len(lines) == 0 {
		close(m.written)
		m.written = nil
	}
	return lines
}

// flush waits until all lines are written, for lastWords at most, and reports whether they are.
func (m *messages) flush() bool {
	m.mu.Lock()
	written := m.written
	m.mu.Unlock()
	if written == nil {
		return true
	}
	select {
	case <-written:
		return true
	case <-time.After(lastWords):
		return false
	}
}

// outliveStderr keeps a standard error whose reader has gone from ending this process, and so its
// commands.
func outliveStderr() { signal.Notify(make(chan os.Signal, 1), unix.SIGPIPE) }

// stderrBlocks reports whether standard error has had no room for a line for lastWords.
func stderrBlocks() bool {
	stderr := []unix.PollFd{{Fd: int32(unix.Stderr), Events: unix.POLLOUT}}
	for end := time.Now().Add(lastWords); ; {
		ready, err := unix.Poll(stderr, int(max(time.Until(end).Milliseconds(), 0)))
		if !errors.Is(err, unix.EINTR) {
			return err == nil && ready == 0
		}
	}
}
