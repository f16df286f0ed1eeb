package testutil

import (
	"os"
	"os/exec"
	"regexp"
	"testing"

	"github.com/redis/go-redis/v9"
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

// ClusterMode returns the arguments that start the installed redis-server in cluster mode. It skips the test if that
// server is missing or too old.
func ClusterMode(t testing.TB) []string {
	t.Helper()
	if _, err := exec.LookPath("redis-server"); err != nil {
		t.Skip(err)
	}
	port := FreePort(t)
	StartRedis(t, "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", t.TempDir())
	settings := Client(t, &redis.Options{Addr: "127.0.0.1:" + port}).ConfigGet(t.Context(), "cluster-*").Val()
	if settings["cluster-port"] == "" {
		t.Skip("before Redis 7, a cluster cannot choose the port of its bus")
	}

	args := []string{"--cluster-enabled", "yes"}
	if settings["cluster-bus-port-protected-mode"] != "" { // Redis 8.12 does not start otherwise, unless its bus uses TLS.
		args = append(args, "--cluster-bus-port-protected-mode", "no")
	}
	return args
}
