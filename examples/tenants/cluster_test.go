package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file starts real servers and processes for the deployment and alert tests.

var full = flag.Bool("full", false, "use the default TTL and unscaled alert rules (takes several minutes)")

const tenantCount = 200

// TestMain lets the test binary run as the example service, or as one of the services in runOther.
func TestMain(m *testing.M) {
	if len(os.Args) < 2 || strings.HasPrefix(os.Args[1], "-") {
		inherited.Reset()
		os.Exit(m.Run())
	}
	var err error
	if kind := os.Args[1]; kind == "spread" {
		err = run(os.Args[2:])
	} else {
		err = runOther(kind, os.Args[2], os.Args[3])
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// cluster consists of three Redis servers and the service's database.
type cluster struct {
	t       *testing.T
	ttl     time.Duration
	servers []*os.Process
	addrs   []string
	db      database
}

// newCluster starts the servers. The TTL is shortTTL, unless the test runs with -full.
func newCluster(t *testing.T, shortTTL time.Duration, programs ...string) *cluster {
	if testing.Short() {
		t.Skip("runs real servers in real time")
	}
	for _, program := range append(programs, "redis-server") {
		if _, err := exec.LookPath(program); err != nil && os.Getenv("CI") == "" {
			t.Skip(err)
		}
	}
	t.Parallel()
	c := &cluster{t: t, ttl: shortTTL, db: database{list: filepath.Join(t.TempDir(), "tenants"), dir: t.TempDir()}}
	if *full {
		c.ttl = redlock.DefaultTTL
	}
	var names []string
	for i := range tenantCount {
		names = append(names, fmt.Sprint(i))
	}
	must(t, os.WriteFile(c.db.list, []byte(strings.Join(names, "\n")), 0o600))
	for range 3 {
		addr := testutil.FreeAddr(t)
		_, port, _ := net.SplitHostPort(addr)
		c.addrs = append(c.addrs, addr)
		c.servers = append(c.servers, testutil.StartRedis(t, "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", t.TempDir()))
	}
	locker, err := redlock.Dial(c.addrs, redlock.Config{})
	must(t, err)
	defer locker.Close()
	until(t, "the servers", func() bool { return locker.SkipRestartWait(t.Context()) == nil })
	return c
}

// start runs a program until the test ends. If the test fails, it logs the end of the output.
func (c *cluster) start(program string, args ...string) *exec.Cmd {
	var output strings.Builder
	cmd := exec.CommandContext(c.t.Context(), program, args...)
	cmd.Env = append(os.Environ(), "REDLOCK_ADDRS="+strings.Join(c.addrs, ","))
	cmd.Stderr = &output
	must(c.t, cmd.Start())
	c.t.Cleanup(func() {
		_ = cmd.Wait()
		if text := output.String(); c.t.Failed() && text != "" {
			c.t.Logf("%v:\n%s", args, text[max(0, len(text)-1000):])
		}
	})
	return cmd
}

// replica is a running instance of the example service.
type replica struct {
	*exec.Cmd
	addr string
}

func (c *cluster) replica(args ...string) replica {
	addr := testutil.FreeAddr(c.t)
	usual := []string{"spread", "-addr", addr, "-ttl", c.ttl.String(), "-tenants", c.db.list, "-journals", c.db.dir}
	return replica{c.start(os.Args[0], append(usual, args...)...), addr}
}

// signalMajority sends a signal to two of the three servers.
func (c *cluster) signalMajority(s syscall.Signal) {
	for _, server := range c.servers[:2] {
		must(c.t, server.Signal(s))
	}
}

var client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 100}, Timeout: time.Minute}

// call sends a request and returns the response body. Any status other than 200 is an error.
func call(method, url string, header http.Header) (string, error) {
	request, err := http.NewRequestWithContext(context.Background(), method, url, nil)
	if err != nil {
		return "", err
	}
	request.Header = header
	response, err := client.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", response.Status, body)
	}
	return string(body), err
}

// until waits for a condition. The timeout only keeps a broken test from hanging.
func until(t *testing.T, what string, holds func() bool) {
	t.Helper()
	patience := 4 * time.Minute
	if *full { // An alert takes minutes.
		patience *= 2
	}
	for end := time.Now().Add(patience); !holds(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}
