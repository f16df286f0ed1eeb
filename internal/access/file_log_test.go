package access_test

import (
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Each locker keeps locking with its old password, and says so once in its own log, however many nodes it has.
func TestLockersLogAnInvalidFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "password")
	testutil.Must(t, os.WriteFile(file, []byte("SECRET"), 0o600))

	logs := make(map[*redlock.Locker]*testutil.Buffer)
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		var addrs []string
		for range 3 {
			server := miniredis.RunT(t)
			server.RequireAuth("SECRET")
			addrs = append(addrs, "redis://"+server.Addr()+"?password_file="+url.QueryEscape(file))
		}

		log := new(testutil.Buffer)
		l, err := redlock.Dial(addrs, redlock.Config{Mode: mode, NodeTimeout: 5 * time.Second, Logger: slog.New(slog.NewTextHandler(log, nil))})
		testutil.Must(t, err)
		logs[l] = log
	}

	testutil.Must(t, os.WriteFile(file, []byte("NEXT\nSECRET"), 0o600))
	for l, log := range logs {
		testutil.Must(t, l.SkipRestartWait(t.Context()))
		testutil.Must(t, testutil.Lock(t, l, "key").Unlock(t.Context()))

		// Close flushes the log. It reports a node that lags 250 ms behind the majority, as one can on a busy machine.
		_ = l.Close()
		if got := log.String(); strings.Count(got, access.InvalidFile) != 1 || strings.Contains(got, "SECRET") {
			t.Errorf("got the log %q, want one warning without the password", got)
		}
	}
}
