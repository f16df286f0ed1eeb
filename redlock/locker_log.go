package redlock

import (
	"context"
	"log/slog"
	"time"

	"github.com/quorumlock/quorumlock/internal/logqueue"
)

// maxLogLines is the number of records that can be queued for the user's logger. Any more are
// dropped.
const maxLogLines = 1024

// asyncHandler is a [slog.Handler] that decouples a Locker from the user's handler, which may
// block. That handler runs only on the queue's goroutine, so the library can log with any mutex
// held.
type asyncHandler struct{ queue *logqueue.Queue[slog.Record] }

func newAsyncHandler(to slog.Handler) asyncHandler {
	write := func(line slog.Record) {
		if ctx := context.Background(); to.Enabled(ctx, line.Level) {
			_ = to.Handle(ctx, line) // Package slog ignores this error too.
		}
	}
	return asyncHandler{logqueue.New(maxLogLines, write, dropNotice)}
}

func dropNotice(dropped int) slog.Record {
	line := slog.NewRecord(time.Now(), slog.LevelWarn, "redlock: dropped log records because the logger is too slow", 0)
	line.Add("lines", dropped)
	return line
}

// Enabled accepts every level, because even the Enabled method of the user's handler may block.
func (h asyncHandler) Enabled(context.Context, slog.Level) bool { return true }

// WithAttrs and WithGroup are not used by this library.
func (h asyncHandler) WithAttrs([]slog.Attr) slog.Handler { return h }
func (h asyncHandler) WithGroup(string) slog.Handler      { return h }

// Handle queues a line. It does not block.
func (h asyncHandler) Handle(_ context.Context, line slog.Record) error {
	h.queue.Add(line.Clone())
	return nil
}
