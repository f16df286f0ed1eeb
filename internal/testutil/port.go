package testutil

import (
	"strconv"
	"testing"

	"github.com/quorumlock/quorumlock/internal/freeport"
)

// FreePort returns a local port that is not in use, and that no other test will choose.
func FreePort(t testing.TB) string {
	t.Helper()
	port, err := freeport.Take()
	Must(t, err)
	return strconv.Itoa(port)
}

// FreeAddr returns the loopback address with a port from [FreePort].
func FreeAddr(t testing.TB) string {
	t.Helper()
	return "127.0.0.1:" + FreePort(t)
}
