package access

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// InvalidFile is the warning of a [FileLog].
const InvalidFile = "redlock: a password or certificate file has become invalid, so its previous contents stay in use"

// checkInterval is how often a [FileLog] checks each file. A connection can last for months, and by the time that
// it is replaced, the servers may no longer accept the previous contents.
const checkInterval = 5 * time.Second

// A FileLog warns when one client's password or certificate file has become invalid. It warns about the same file again
// only if that file was valid in between. It is safe for concurrent use. A nil FileLog logs nothing, and neither
// does one that has not been started.
type FileLog struct {
	client  atomic.Pointer[fileClient]
	invalid sync.Map // the names of the files that have been reported
	watched sync.Map // the names of the files that are checked periodically
}

// fileClient is the client to which a [FileLog] reports.
type fileClient struct {
	open   context.Context
	logger *slog.Logger
}

// Start sets the destination of the warnings, which must not block. It reads nothing. Once a connection has used
// a file, that file is also checked periodically, until ctx is done.
func (l *FileLog) Start(ctx context.Context, logger *slog.Logger) {
	l.client.Store(&fileClient{open: ctx, logger: logger})
}

func (l *FileLog) isStarted() bool { return l != nil && l.client.Load() != nil }

// record notes the result of reading files again. They have been valid before, so no name can be a misplaced password.
func (l *FileLog) record(files []string, err error) {
	if !l.isStarted() {
		return
	}

	name := nameOf(files)
	if err == nil {
		l.invalid.Delete(name)
	} else if _, isReported := l.invalid.LoadOrStore(name, true); !isReported {
		l.client.Load().logger.Warn(InvalidFile, "file", name, "error", err.Error(), "fix", "correct the file, because no client can start with it")
	}
}

// watch starts calling check periodically, unless the files are already being watched.
func (l *FileLog) watch(files []string, check func() error) {
	if !l.isStarted() {
		return
	}
	if _, isWatched := l.watched.LoadOrStore(nameOf(files), true); !isWatched {
		l.scheduleCheck(files, check, nil)
	}
}

// scheduleCheck starts the timer of the next check. previous is the result of the last one. Nothing waits for a check,
// so a file system that hangs delays neither a lock nor Close.
func (l *FileLog) scheduleCheck(files []string, check func() error, previous error) {
	open := l.client.Load().open
	time.AfterFunc(checkInterval, func() {
		if open.Err() != nil {
			return
		}
		err := check()

		// A single failure proves nothing, because a file may be half written, or a certificate newer than its key.
		mayBeChanging := err != nil && previous == nil
		if !mayBeChanging && open.Err() == nil {
			l.record(files, err)
		}
		l.scheduleCheck(files, check, err)
	})
}

func nameOf(files []string) string { return strings.Join(files, " or ") }
