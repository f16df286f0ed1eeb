package runner

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/logqueue"
)

// maxMessages is the maximum number of queued log lines for one command.
const maxMessages = 64

// newMessages returns a queue for up to limit log lines, so that neither a lock nor a command is held
// up by a blocked standard error. It also catches SIGPIPE. Otherwise writing to standard error after its reader has
// exited would terminate this process, and its commands with it.
func newMessages(write func(line string), limit int) *logqueue.Queue[string] {
	signal.Notify(make(chan os.Signal, 1), unix.SIGPIPE)
	return logqueue.New(limit, write, func(dropped int) string {
		return fmt.Sprintf("messages dropped while standard error was blocked: %d", dropped)
	})
}

// printable flushes the messages, and returns err if the caller can print it. If standard error is
// blocked, it returns nil, so that the process exits instead of hanging on its last write.
func printable(messages *logqueue.Queue[string], err error) error {
	if !messages.Flush() || err == nil || stderrBlocks() {
		return nil
	}
	return err
}

// stderrBlocks reports whether standard error stays unwritable for a full second.
func stderrBlocks() bool {
	stderr := []unix.PollFd{{Fd: int32(unix.Stderr), Events: unix.POLLOUT}}
	for end := time.Now().Add(logqueue.FlushTimeout); ; {
		ready, err := unix.Poll(stderr, int(max(time.Until(end).Milliseconds(), 0)))
		if !errors.Is(err, unix.EINTR) {
			return err == nil && ready == 0
		}
	}
}
