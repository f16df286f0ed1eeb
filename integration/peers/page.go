package main

import (
	"bytes"
	_ "embed"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"text/template"
	"time"

	"github.com/quorumlock/quorumlock/internal/report"
)

// columns are those of the tables.
var columns = []string{"locks/s", "p50 ms", "p99 ms", "max ms", "client µs", "nodes µs"}

//go:embed page.md
var pageText string

var pageTemplate = template.Must(template.New("").Funcs(template.FuncMap{
	"columns": func() []string { return columns },
	"grouped": report.Grouped[int],
	"machine": func() string {
		// What is not known is left out.
		said, _ := exec.Command("sh", "-c", machine).Output()
		return string(said)
	},
	"missing": func() []string { return missing },
	"today":   func() string { return time.Now().Format(time.DateOnly) },
}).Parse(pageText))

// writePage writes the page and its pictures into a directory, or the page to stdout.
func (r *run) writePage(dir string) error {
	if dir == "" {
		return pageTemplate.Execute(os.Stdout, r)
	}
	var text, curve bytes.Buffer
	if err := errors.Join(pageTemplate.Execute(&text, r), r.curve().Write(&curve)); err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(filepath.Join(dir, "benchmarks.md"), text.Bytes(), 0o666),
		os.WriteFile(filepath.Join(dir, "callers.svg"), curve.Bytes(), 0o666))
}

// writeVersions writes a table for each workload, which compares two versions of the library.
func (r *run) writeVersions(out io.Writer) error {
	columns = append(columns, "allocations", "p50 ms"+ratio, "p99 ms"+ratio, "client µs"+ratio, "allocations"+ratio)
	for _, w := range r.results {
		w.Peer = "before"
		if err := pageTemplate.ExecuteTemplate(out, "table", w); err != nil {
			return err
		}
	}
	return nil
}

// On returns the result of a workload.
func (r *run) On(workload string) result {
	for _, one := range r.results {
		if one.Name == workload {
			return one
		}
	}
	return result{}
}

// Against returns the results in which clients are compared with a peer; "": the others.
func (r *run) Against(peer string) []result {
	return slices.DeleteFunc(slices.Clone(r.results), func(one result) bool { return one.Peer != peer })
}

// curve draws the workloads with more and more callers.
func (r *run) curve() *report.Picture {
	chart := func(scale report.Scale, column string) *report.Chart {
		chart := &report.Chart{
			X: report.Axis{Name: "callers", Scale: report.Log, Format: report.Grouped[float64]},
			Y: report.Axis{Scale: scale, Format: report.Grouped[float64]},
		}
		for _, c := range r.On("callers10").Clients {
			line := report.Line{Name: c.Title()}
			for _, step := range r.Against("") {
				line.Points = append(line.Points, report.Point{X: float64(step.Workers), Y: step.Median(c.Name, column)})
			}
			chart.Lines = append(chart.Lines, line)
		}
		return chart
	}
	return &report.Picture{Title: "More and more callers", Blocks: []report.Block{
		{Heading: "Locks per second", Chart: chart(report.Linear, "locks/s")},
		{Heading: "Median latency, ms", Chart: chart(report.Log, "p50 ms")},
	}}
}

// machine prints what the figures were measured on: the processor, how fast 100 small writes get to
// the disk, and the versions of all programs and clients. It needs Linux.
const machine = `grep -m 1 'model name' /proc/cpuinfo
echo "$(nproc) cores, $(uname -sr), $(go env GOVERSION)"
file=$(mktemp); dd if=/dev/zero of="$file" bs=100 count=100 oflag=dsync 2>&1 | tail -n 1; rm "$file"
redis-server --version; postgres --version
go list -m github.com/go-redsync/redsync/v4 github.com/redis/go-redis/v9 github.com/redis/rueidis github.com/jackc/pgx/v5 go.etcd.io/etcd/client/v3`
