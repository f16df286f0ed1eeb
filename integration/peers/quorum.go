package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/bench"
)

// These arguments produce the two tables that open docs/benchmarks.md.
const (
	quorumArgs  = "bench --nodes process:1,3,5 --scenarios healthy,slow,dead --workers 1 --duration 2s"
	durableArgs = "bench --nodes process:1,3,5 --durable --workers 1 --duration 2s"
)

// quorum compares 1, 3 and 5 nodes by running the commands that the page shows.
func quorum() workload {
	w := workload{Name: "quorum", Title: "What a quorum costs", family: "quorum", play: playQuorum, clients: []string{"Fenced"}}
	for _, row := range append((result{}).QuorumRows(), (result{}).DurableRows()...) {
		w.Columns = append(w.Columns, row.Figure("p50 ms"))
	}
	return w
}

func playQuorum(ctx context.Context, _ workload, _ *team) (benchrun.Figures, error) {
	dir, err := os.MkdirTemp("", "peers-*")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	if out, err := exec.CommandContext(ctx, "go", "-C", "../..", "build", "-o", dir, "./cmd/redlock").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build redlock: %w: %s", err, out)
	}
	f := benchrun.Figures{}
	for _, args := range []string{quorumArgs, durableArgs} {
		if err := addComparison(ctx, f, dir+"/redlock", args); err != nil {
			return nil, err
		}
	}
	return f, nil
}

// addComparison runs redlock bench, and adds the figures of each row to f.
func addComparison(ctx context.Context, f benchrun.Figures, program, args string) error {
	cmd := exec.CommandContext(ctx, program, strings.Fields(args+" --json")...)
	cmd.Stderr = os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) } // so that it removes its nodes
	out, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("redlock bench: %w", err)
	}
	var comparison struct {
		Runs []struct {
			QuorumRow
			PerSecond float64            `json:"locks_per_second"`
			Lock      map[string]float64 `json:"lock"`
		}
	}
	if err := json.Unmarshal(out, &comparison); err != nil {
		return fmt.Errorf("redlock bench: %w", err)
	}
	for _, run := range comparison.Runs {
		f[run.Figure("locks/s")] = run.PerSecond
		if run.PerSecond > 0 {
			f[run.Figure("p50 ms")], f[run.Figure("p99 ms")] = run.Lock["p50_ms"], run.Lock["p99_ms"]
		}
	}
	return nil
}

// QuorumRow is one setup of the comparison.
type QuorumRow struct {
	Nodes    int            `json:"node_count"`
	Scenario bench.Scenario `json:"scenario"`
	Durable  bool           `json:"durable"`
}

// Figure returns the name under which one of the row's figures is stored.
func (q QuorumRow) Figure(name string) string {
	if q.Durable {
		return fmt.Sprintf("%d durable: %s", q.Nodes, name)
	}
	return fmt.Sprintf("%d %s: %s", q.Nodes, string(q.Scenario), name)
}

// QuorumRows returns the setups that quorumArgs measure.
func (result) QuorumRows() (rows []QuorumRow) {
	for _, scenario := range []bench.Scenario{bench.Healthy, bench.Slow, bench.Dead} {
		for _, nodes := range []int{1, 3, 5} {
			rows = append(rows, QuorumRow{Nodes: nodes, Scenario: scenario})
		}
	}
	return rows
}

// DurableRows returns the setups that durableArgs measure.
func (r result) DurableRows() (rows []QuorumRow) {
	for _, row := range r.QuorumRows() {
		row.Durable = true
		if row.Scenario == bench.Healthy {
			rows = append(rows, row)
		}
	}
	return rows
}

// DurableArgs returns durableArgs, for the page.
func (result) DurableArgs() string { return durableArgs }
