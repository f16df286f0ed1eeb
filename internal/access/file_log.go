package access

import (
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
)

// InvalidFile is the warning of a [FileLog].
const InvalidFile = "redlock: a password or certificate file has become invalid, so its previous contents stay in use"

// A FileLog warns when one client's password or certificate file has become invalid. It warns about the same file again
// only if that file was valid in between. It is safe for concurrent use. A nil FileLog logs nothing, and neither
// does one that has no logger yet.
type FileLog struct {
	logger  atomic.Pointer[slog.Logger]
	invalid sync.Map // the names of the files that have been reported
}

// SetLogger sets the destination of the warnings, which must not block.
func (l *FileLog) SetLogger(logger *slog.Logger) { l.logger.Store(logger) }

// record notes the result of reading files again. They have been valid before, so no name can be a misplaced password.
func (l *FileLog) record(files []string, err error) {
	if l == nil || l.logger.Load() == nil {
		return
	}

	name := strings.Join(files, " or ")
	if err == nil {
		l.invalid.Delete(name)
	} else if _, isReported := l.invalid.LoadOrStore(name, true); !isReported {
		l.logger.Load().Warn(InvalidFile, "file", name, "error", err.Error(), "fix", "correct the file, because no client can start with it")
	}
}
