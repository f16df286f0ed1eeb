//go:build unix

package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/alicebob/miniredis/v2"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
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
	program := buildProgram(t, source)
	wantPrinted(t, program, output)

	for _, node := range bed.Nodes()[:2] {
		if err := node.Kill(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	wantPrinted(t, program, output)
}

// make up initializes the nodes only once they respond. This stand-in for go fails to reach them at first.
func TestMakeUpWaitsForItsPorts(t *testing.T) {
	t.Parallel()
	const script = `case "$*" in
*--plain) [ -e "$0.late" ] && touch "$0.open" || { touch "$0.late"; exit 1; } ;;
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
