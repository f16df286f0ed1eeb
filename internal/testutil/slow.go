package testutil

import (
	"os"
	"testing"
)

// SlowTests reports whether the slow and statistical tests should run, as they do in make check-all.
func SlowTests() bool { return os.Getenv("QUORUMLOCK_SLOW_TESTS") != "" }

// Slow marks a test as slow or statistical, and skips it unless [SlowTests] reports true.
func Slow(t testing.TB) {
	t.Helper()
	if !SlowTests() {
		t.Skip("slow: run make check-all, or set QUORUMLOCK_SLOW_TESTS=1")
	}
}
