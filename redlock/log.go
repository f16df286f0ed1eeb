package redlock

import (
	"context"
	"log/slog"
	"time"

	"github.com/quorumlock/quorumlock/internal/logqueue"
)

// maxLogLines is how many lines may wait for the caller's logger. Further lines are dropped.
const maxLogLines = 1024

// asyncHandler is the [slog.Handler] between a locker and the caller's logger, which may block. The
// caller's handler runs only in the queue's goroutine, so the library may log with any mutex held.
type asyncHandler struct{ queue *logqueue.Queue[slog.Record] }

func newAsyncHandler(to slog.Handler) asyncHandler {
	write := func(line slog.Record) {
		if ctx := context.Background(); to.Enabled(ctx, line.Level) {
			_ = to.Handle(ctx, line) // package slog ignores this error as well
		}
	}
	return asyncHandler{logqueue.New(maxLogLines, write, dropNotice)}
}

func dropNotice(dropped int) slog.Record {
	line := slog.NewRecord(time.Now(), slog.LevelWarn, "redlock: dropped log records because the logger is too slow", 0)
	line.Add("lines", dropped)
	return line
}

// Enabled accepts every level, because the Enabled of the caller's handler may block as well.
func (h asyncHandler) Enabled(context.Context, slog.Level) bool { return true }

// WithAttrs and WithGroup are not used by this library.
func (h asyncHandler) WithAttrs([]slog.Attr) slog.Handler { return h }
func (h asyncHandler) WithGroup(string) slog.Handler      { return h }

// Handle queues a line. It does not block.
func (h asyncHandler) Handle(_ context.Context, line slog.Record) error {
	h.queue.Add(line.Clone())
	return nil
}
