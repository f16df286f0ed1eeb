package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests the library behind real proxies.

// Plain mode works on twemproxy, with or without a password. Fenced mode says why it does not.
func TestPlainOnTwemproxy(t *testing.T) {
	t.Parallel()
	for _, password := range []string{"", "secret"} {
		bed := start(t, testbed.Spec{Nodes: 2})
		for _, n := range bed.Nodes() {
			ask(t, n, "CONFIG", "SET", "requirepass", password)
		}
		addr := runTwemproxy(t, bed, password)

		unnamed := plainLocker(t, &redis.UniversalOptions{Addrs: []string{addr}, Password: password})
		named := plainLocker(t, &redis.UniversalOptions{Addrs: []string{addr}, Username: "default", Password: password})
		wantPlainLocks(t, unnamed, named)
		refused(t, dial(t, []string{addr}, usual), "twemproxy", "Plain")
	}
}

// A shard that is demoted or dead costs no lease and no lock on the other one.
func TestFailedShardBehindTwemproxy(t *testing.T) {
	t.Parallel()
	bed := start(t, testbed.Spec{Nodes: 2})
	healthy, failing := bed.Nodes()[0], bed.Nodes()[1]
	l := plainLocker(t, &redis.UniversalOptions{Addrs: []string{runTwemproxy(t, bed, "")}})

	var kept, lost *redlock.Lease
	for i := 0; kept == nil || lost == nil; i++ {
		lease := lock(t, l, fmt.Sprint(i, "/orders"))
		if ask(t, healthy, "EXISTS", lease.Key()) == int64(1) {
			kept = lease
		} else {
			lost = lease
		}
	}
	unlock(t, lost)

	wantOneShardWorking := func() {
		for range 10 {
			_, err := l.TryLock(t.Context(), lost.Key())
			wantErr(t, err, redlock.ErrNoQuorum)
			wantErr(t, kept.Extend(t.Context()), nil)
			_, err = l.Holder(t.Context(), kept.Key())
			wantErr(t, err, nil)

			unlock(t, kept)
			kept, err = l.TryLock(t.Context(), kept.Key())
			testutil.Must(t, err)
		}
	}
	host, port, _ := net.SplitHostPort(healthy.Origin)
	ask(t, failing, "REPLICAOF", host, port)
	wantOneShardWorking()
	testutil.Must(t, failing.Kill(t.Context()))
	wantOneShardWorking()
}

// Plain mode avoids HELLO, but accepts and rejects the same credentials.
func TestPlainAuthenticates(t *testing.T) {
	t.Parallel()
	bed := start(t, testbed.Spec{Nodes: 1})
	connect := func(username, password string, db int) *redlock.Locker {
		return plainLocker(t, &redis.UniversalOptions{Addrs: bed.Addrs(), Username: username, Password: password, DB: db, ClientName: "shop"})
	}
	lock(t, connect("", "needless", 0), "key")

	ask(t, bed.Nodes()[0], "ACL", "SETUSER", "app", "on", ">other", "~*", "+@all")
	ask(t, bed.Nodes()[0], "CONFIG", "SET", "requirepass", "secret")
	lock(t, connect("", "secret", 1), "key") // Each database has its own keys.
	lock(t, connect("default", "secret", 2), "key")
	lock(t, connect("app", "other", 3), "key")

	refused(t, connect("", "", 0), "NOAUTH")
	refused(t, connect("", "other", 0), "WRONGPASS")
	refused(t, connect("app", "secret", 0), "WRONGPASS")
}

// runTwemproxy shards keys over the bed's servers, and returns the proxy's address.
func runTwemproxy(t *testing.T, bed *testbed.Bed, password string) string {
	addr := testutil.FreeAddr(t)
	config := "locks:\n  listen: " + addr + "\n  redis: true\n"
	if password != "" {
		config += "  redis_auth: " + password + "\n"
	}
	config += "  servers:\n"
	for i, n := range bed.Nodes() {
		config += fmt.Sprintf("   - %s:1 shard%d\n", n.Origin, i)
	}

	statsHost, statsPort, _ := net.SplitHostPort(testutil.FreeAddr(t))
	runProxyProgram(t, addr, config, "nutcracker", "-o", "/dev/stderr", "-a", statsHost, "-s", statsPort, "-c")
	return addr
}

// runHAProxy forwards connections to a server, and returns the proxy's address.
func runHAProxy(t *testing.T, server string) string {
	addr := testutil.FreeAddr(t)
	config := fmt.Sprintf(`global
  maxconn 100
listen locks
  mode tcp
  bind %s
  timeout connect 5s
  timeout client 1m
  timeout server 1m
  server redis %s
`, addr, server)
	runProxyProgram(t, addr, config, "haproxy", "-f")
	return addr
}

// runProxyProgram runs a program until the test ends, and waits until it listens on addr. Its last argument
// is a file that contains config.
func runProxyProgram(t *testing.T, addr, config, program string, args ...string) {
	t.Helper()
	path, err := exec.LookPath(program)
	if err != nil {
		path, err = exec.LookPath("/usr/sbin/" + program)
	}
	if err != nil {
		missing(t, fmt.Errorf("%w: install %s", testbed.ErrMissing, program))
	}

	file := filepath.Join(t.TempDir(), "config")
	testutil.Must(t, os.WriteFile(file, []byte(config), 0o600))
	proxy := exec.Command(path, append(args, file)...)
	proxy.Stderr = t.Output()
	testutil.Must(t, proxy.Start())
	t.Cleanup(func() {
		_ = proxy.Process.Kill()
		_ = proxy.Wait()
	})

	testutil.Until(t, program+" listens", func() bool {
		conn, err := net.Dial("tcp", addr)
		return err == nil && conn.Close() == nil
	})
}
