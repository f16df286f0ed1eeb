package testutil

import (
	"os"
	"os/exec"
	"regexp"
	"testing"
)

var redisIsListening = regexp.MustCompile(`(?i)ready to accept connections|Sentinel ID is`)

// StartRedis runs redis-server until the test finishes, and waits until it accepts connections. If the server
// exits instead, the test fails with the server's log.
func StartRedis(t testing.TB, args ...string) *os.Process {
	t.Helper()
	var log Buffer
	server := exec.Command("redis-server", args...)
	server.Env = append(os.Environ(), "LC_ALL=C") // Since 7.2, Redis exits if the user's locale is not installed.
	server.Stdout, server.Stderr = &log, &log
	Must(t, server.Start())

	exited := make(chan struct{})
	go func() {
		defer close(exited)
		_ = server.Wait() // Its log explains a failure.
	}()
	t.Cleanup(func() {
		_ = server.Process.Kill()
		<-exited
	})

	Until(t, "redis-server to start", func() bool {
		select {
		case <-exited:
			t.Fatalf("redis-server failed to start (%v):\n%s", server.ProcessState, log.String())
		default:
		}
		return redisIsListening.MatchString(log.String())
	})
	return server.Process
}
