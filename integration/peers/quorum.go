package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
	"github.com/quorumlock/quorumlock/internal/lab/bench"
)

// quorumArgs produce the table that opens docs/benchmarks.md.
const quorumArgs = "bench --nodes process:1,3,5 --scenarios healthy,slow,dead --workers 1 --duration 2s"

// quorum compares 1, 3 and 5 nodes by running the command that the page shows.
func quorum() workload {
	w := workload{Name: "quorum", Title: "What a quorum costs", family: "quorum", play: playQuorum, clients: []string{"Fenced"}}
	for _, row := range (result{}).QuorumRows() {
		w.Columns = append(w.Columns, row.Figure("p50 ms"))
	}
	return w
}

func playQuorum(ctx context.Context, _ workload, _ *team) (turn.Figures, error) {
	dir, err := os.MkdirTemp("", "peers-*")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	if out, err := exec.CommandContext(ctx, "go", "-C", "../..", "build", "-o", dir, "./cmd/redlock").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build redlock: %w: %s", err, out)
	}
	cmd := exec.CommandContext(ctx, dir+"/redlock", strings.Fields(quorumArgs+" --json")...)
	cmd.Stderr = os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) } // so that it removes its nodes
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("redlock bench: %w", err)
	}
	var comparison struct {
		Runs []struct {
			QuorumRow
			PerSecond float64            `json:"locks_per_second"`
			Lock      map[string]float64 `json:"lock"`
		}
	}
	if err := json.Unmarshal(out, &comparison); err != nil {
		return nil, fmt.Errorf("redlock bench: %w", err)
	}
	f := turn.Figures{}
	for _, run := range comparison.Runs {
		f[run.Figure("locks/s")] = run.PerSecond
		if run.PerSecond > 0 {
			f[run.Figure("p50 ms")], f[run.Figure("p99 ms")] = run.Lock["p50_ms"], run.Lock["p99_ms"]
		}
	}
	return f, nil
}

// QuorumRow is one setup of the comparison.
type QuorumRow struct {
	Nodes    int            `json:"node_count"`
	Scenario bench.Scenario `json:"scenario"`
}

// Figure returns the name under which one of the row's figures is stored.
func (q QuorumRow) Figure(name string) string {
	return fmt.Sprintf("%d %s: %s", q.Nodes, string(q.Scenario), name)
}

// QuorumRows returns the setups that quorumArgs measure.
func (result) QuorumRows() (rows []QuorumRow) {
	for _, scenario := range []bench.Scenario{bench.Healthy, bench.Slow, bench.Dead} {
		for _, nodes := range []int{1, 3, 5} {
			rows = append(rows, QuorumRow{nodes, scenario})
		}
	}
	return rows
}
