package compat

import (
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/redlock"
)

// A locker authenticates as a user without a password if its client has AuthEmptyPassword, an
// option that the library's own version of go-redis lacks.
func TestAuthEmptyPassword(t *testing.T) {
	t.Parallel()
	redisServer := program(t, "redis-server", "/usr/bin", "redis-server")
	s := newSandbox(t)
	socket := filepath.Join(s.dir, "socket")
	client := redis.NewClient(&redis.Options{Network: "unix", Addr: socket, Username: "locks", AuthEmptyPassword: true})
	defer client.Close()
	server := s.command(redisServer, "--port", "0", "--unixsocket", socket, "--save", "",
		"--requirepass", "of-the-default-user", "--user", "locks", "on", "nopass", "~*", "&*", "+@all")
	serve(t, server, syscall.SIGKILL, func() error { return client.Ping(t.Context()).Err() })

	locker, err := redlock.New([]*redis.Client{client}, redlock.Config{Mode: redlock.Plain, NodeTimeout: time.Second})
	must(t, err)
	defer locker.Close()
	lease, err := locker.TryLock(t.Context(), "k")
	must(t, err)
	must(t, lease.Unlock(t.Context()))
}

// Sending requests early and avoiding HELLO depend on how go-redis uses its connection. Their tests must
// also pass with this module's version.
func TestConnectionSharing(t *testing.T) {
	t.Parallel()
	const node = "github.com/quorumlock/quorumlock/internal/node"
	tests := exec.CommandContext(t.Context(), "go", "test", "-vet=off", "-run", "^Test(Duplex|GoRedis|Early)", node, node+"/connection")
	out, err := tests.CombinedOutput()
	if err != nil || strings.Contains(string(out), "no tests to run") {
		t.Errorf("%v\n%s", err, out)
	}
}
