package bench

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// benchstat is run at a fixed version, which keeps it out of go.mod.
const benchstat = "golang.org/x/perf/cmd/benchstat@v0.0.0-20260908200009-22c9c6c9d4da"

// Each complete run has a line. One without locks has no latency.
func TestBenchfmt(t *testing.T) {
	dead, partial := measured(1, 1), measured(5, 1)
	dead.Scenario, dead.Locks, dead.RTT, partial.Interrupted = Dead, 0, []float64{1, 2}, true
	got := (&Comparison{Runs: []*Result{repeated(3, time.Millisecond, 2*time.Millisecond), dead, partial}}).Benchfmt()
	want := "\nBenchmarkLock/nodes=3/workers=1\t1\t1002000 p50-ns/op\t1002000 p99-ns/op\t1000.00 locks/s\n" +
		"BenchmarkLock/nodes=3/workers=1\t1\t1998000 p50-ns/op\t1998000 p99-ns/op\t500.00 locks/s\n" +
		"BenchmarkLock/nodes=1/rtt=1ms,2ms/scenario=dead/workers=1\t1\t0 locks/s\n"
	if !strings.HasSuffix(got, want) {
		t.Errorf("got:\n%s\nwant:%s", got, want)
	}
}

// Benchstat finds a regression in all three figures, and none in a setup that has not changed.
func TestBenchstat(t *testing.T) {
	testutil.Slow(t) // It downloads and builds benchstat.
	row := func(nodes int, unit time.Duration) *Result {
		return repeated(nodes, 20*unit, 21*unit, 22*unit, 23*unit, 24*unit, 25*unit)
	}
	cmd := exec.CommandContext(t.Context(), "go", "run", benchstat, "old.txt", "new.txt")
	cmd.Dir = t.TempDir()
	for name, unit := range map[string]time.Duration{"old.txt": time.Millisecond, "new.txt": 2 * time.Millisecond} {
		c := &Comparison{Runs: []*Result{row(1, time.Millisecond), row(3, unit)}}
		if err := os.WriteFile(filepath.Join(cmd.Dir, name), []byte(c.Benchfmt()), 0o666); err != nil {
			t.Fatal(err)
		}
	}
	out, err := cmd.CombinedOutput()
	for unit, change := range map[string]string{"p50-sec/op": `\+(99|100)`, "p99-sec/op": `\+(99|100)`, "locks/s": `-(49|50)`} {
		if want := unit + `.*\nLock/nodes=1/.* ~ .*\nLock/nodes=3/.* ` + change + `\.\d+% \(p=0.002 n=6\)`; err != nil || !regexp.MustCompile(want).Match(out) {
			t.Errorf("got %v, and no match for %s in:\n%s", err, want, out)
		}
	}
}
