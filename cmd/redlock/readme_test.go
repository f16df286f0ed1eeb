//go:build unix

package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// After the README's init command, its program locks on five new masters at the addresses of make up, even if
// two of them are down.
func TestFirstExampleOfTheREADME(t *testing.T) {
	bed, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Embedded, Nodes: 5})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { bed.Close() })

	source, output, _ := readmeExample(t)
	args, found := strings.CutPrefix(regexp.MustCompile(`(?m)^go run .*`).FindString(read(t, "../../README.md")), "go run ./cmd/redlock ")
	if !found {
		t.Fatal("README.md lacks the command that marks the servers as new")
	}
	args = strings.Replace(args, " --durable", "", 1) // These nodes have no disk.
	published := regexp.MustCompile(`"(127\.0\.0\.1:\d+):6379"`).FindAllStringSubmatch(read(t, "../../docker-compose.yml"), -1)
	if len(published) != 5 {
		t.Fatalf("docker-compose.yml publishes %d ports, want 5", len(published))
	}
	for i, addr := range published {
		source = replaceInProgram(t, source, regexp.QuoteMeta(addr[1]), bed.Addrs()[i])
		args = replaceInProgram(t, args, regexp.QuoteMeta(addr[1]), bed.Addrs()[i])
	}
	if out, err := exec.Command("redlock", strings.Fields(args)...).CombinedOutput(); err != nil {
		t.Fatalf("redlock %s: %v\n%s", args, err, out)
	}

	// MaxWait must exceed the TTL of 10 s: a node that lags may keep the first run's key, and the second run needs
	// every remaining node. It must stay below the restart wait of 36 s, or the program would succeed without init.
	// TestServersOfTheREADME runs the program with its own settings.
	source = replaceInProgram(t, source, `MaxWait: 10 \* time\.Second`, "MaxWait: 25 * time.Second, NodeTimeout: 5 * time.Second")
	program := buildProgram(t, source)
	wantPrinted(t, program, output)

	for _, node := range bed.Nodes()[:2] {
		if err := node.Kill(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	wantPrinted(t, program, output)
}

// With only redis-server, the README leads to a lock, and to another after all servers have restarted.
func TestServersOfTheREADME(t *testing.T) {
	testutil.Long(t)
	if _, err := exec.LookPath("redis-server"); err != nil {
		t.Skip("it needs real servers; ", err)
	}
	t.Parallel()
	var addrs, pairs []string
	for port := 7101; port <= 7105; port++ {
		free := testutil.FreePort(t)
		addrs = append(addrs, "127.0.0.1:"+free)
		pairs = append(pairs, fmt.Sprint(port), free)
	}
	local := strings.NewReplacer(append(pairs, "go run ./cmd/redlock init", "redlock init --node-timeout 5s")...)
	source, output, _ := readmeExample(t)
	program := buildProgram(t, local.Replace(source))

	commands := regexp.MustCompile("(?s)```sh\n(for port .*?)```.*?```sh\n(.*?)```.*?`(kill .*?)`").FindStringSubmatch(read(t, "../../README.md"))
	if commands == nil {
		t.Fatal("README.md lacks the commands that start, initialize and stop the servers")
	}
	start, initialize, stop := commands[1], commands[2], commands[3]

	dir := t.TempDir()
	run := func(script string, wantUp bool) {
		shell := exec.Command("sh", "-ec", local.Replace(script))
		shell.Dir = dir
		shell.Env = append(os.Environ(), "LC_ALL=C") // see testutil.StartRedis
		if out, err := shell.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", script, err, out)
		}
		for _, addr := range addrs {
			testutil.Until(t, addr+" to start or stop", func() bool { return isUp(addr) == wantUp })
		}
	}
	defer run(stop, false)

	run(start, true)
	run(initialize, true)
	wantPrinted(t, program, output)

	run(stop, false)
	run(start, true)
	wantPrinted(t, program, output)
}

// isUp reports whether a server has loaded its data and responds.
func isUp(addr string) bool {
	client := redis.NewClient(&redis.Options{Addr: addr, MaxRetries: -1, DialerRetries: 1, ReadTimeout: time.Minute})
	defer client.Close()
	return client.DBSize(context.Background()).Err() == nil
}

// The last line of make test says whether the container test was skipped, and a failure is not hidden.
func TestMakeTestReportsASkip(t *testing.T) {
	t.Parallel()
	for result, want := range map[string]string{"PASS": "passed. ", "SKIP": "container test was skipped", "FAIL": "--- FAIL"} {
		fake := filepath.Join(t.TempDir(), "go")
		script := fmt.Sprintf(`[ "$1" = test ] || exit 0; echo "--- %s: TestKilledContainers (0.00s)"; [ %[1]s != FAIL ]`, result)
		testutil.Must(t, os.WriteFile(fake, []byte(script), 0o600))

		out, err := exec.Command("make", "-C", "../..", "-j1", "--no-print-directory", "test-containers", "test-summary",
			"GO=sh "+fake, "CONTAINER_LOG="+fake+".log").Output()
		lines := strings.Split(strings.TrimSpace(string(out)), "\n")
		if !strings.Contains(lines[len(lines)-1], want) || (err != nil) != (result == "FAIL") {
			t.Errorf("%s: got %v and %q, want %q in the last line", result, err, out, want)
		}
	}
}

// make up initializes the nodes only once they respond. This stand-in for go fails to reach them at first.
func TestMakeUpWaitsForItsPorts(t *testing.T) {
	t.Parallel()
	const script = `case "$*" in
*--plain*) [ -e "$0.late" ] && touch "$0.open" || { touch "$0.late"; exit 1; } ;;
*--durable*) [ -e "$0.open" ] ;;
esac`
	fake := filepath.Join(t.TempDir(), "go")
	if err := os.WriteFile(fake, []byte(script), 0o600); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("make", "-C", "../..", "up", "GO=sh "+fake, "COMPOSE=true").CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// With the README's line for Plain mode, the same program locks on a server that nobody has prepared.
func TestPlainExampleOfTheREADME(t *testing.T) {
	server := miniredis.RunT(t)
	source, output, plainLine := readmeExample(t)
	client := fmt.Sprintf("client := redis.NewClient(&redis.Options{Addr: %q})\n", server.Addr())
	source = replaceInProgram(t, source, `nodes := .*\n.*redlock\.Dial.*\n`, client+plainLine)
	source = replaceInProgram(t, source, `import \(`, `import ("github.com/redis/go-redis/v9"`)
	program := buildProgram(t, source)
	wantPrinted(t, program, output)

	if err := server.Set("orders/42", "no lock"); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command(program).Output(); fmt.Sprint(err) != "exit status 1" || len(out) > 0 {
		t.Errorf("without a lock: got %v and %q, want exit status 1", err, out)
	}
}

// readmeExample returns the README's program, what it prints, and the line that selects Plain mode.
func readmeExample(t *testing.T) (source, output, plainLine string) {
	t.Helper()
	example := regexp.MustCompile("(?s)```go\n(.*?)```.*? prints `(.*?)`.*?```go\n(.*?)```")
	found := example.FindStringSubmatch(read(t, "../../README.md"))
	if found == nil {
		t.Fatal("README.md lacks a program, its output, or the line for Plain mode")
	}
	return found[1], found[2], found[3]
}

func replaceInProgram(t *testing.T, source, pattern, replacement string) string {
	t.Helper()
	replaced := regexp.MustCompile(pattern).ReplaceAllLiteralString(source, replacement)
	if replaced == source {
		t.Fatalf("nothing in the README's program matches %s", pattern)
	}
	return replaced
}

// buildProgram compiles source in this module, and returns the executable's path.
func buildProgram(t *testing.T, source string) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), "main")
	if err := os.WriteFile(program+".go", []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("go", "build", "-o", program, program+".go").CombinedOutput(); err != nil {
		t.Fatalf("go build: %v\n%s", err, out)
	}
	return program
}

func wantPrinted(t *testing.T, program, line string) {
	t.Helper()
	if out, err := exec.Command(program).Output(); err != nil || string(out) != line+"\n" {
		t.Errorf("got %v and %q, want %q", err, out, line)
	}
}
