package main

import (
	"bytes"
	"cmp"
	"embed"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"text/template"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

//go:embed *.tmpl
var templateFiles embed.FS

var templates = template.Must(template.New("").Funcs(template.FuncMap{
	"grouped":    report.Grouped[int],
	"label":      label,
	"quorumArgs": func() string { return quorumArgs },
	"rounded":    rounded,
	"pair":       func(r result, column string) any { return map[string]any{"Result": r, "Column": column} },
}).ParseFS(templateFiles, "*.tmpl"))

// writePages writes the manual's summary, the full results and the chart into a checkout. If checkout
// is empty, it writes both pages to stdout.
func (r *runner) writePages(checkout string) error {
	var summary, results, curve bytes.Buffer
	err := errors.Join(templates.ExecuteTemplate(&summary, "benchmarks.tmpl", r), templates.ExecuteTemplate(&results, "results.tmpl", r))
	if err != nil {
		return err
	}
	if checkout == "" {
		_, err := fmt.Print(&summary, "\n", &results)
		return err
	}
	if err := r.curve().Write(&curve); err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(filepath.Join(checkout, "docs/benchmarks.md"), summary.Bytes(), 0o666),
		os.WriteFile(filepath.Join(checkout, "integration/peers/results.md"), results.Bytes(), 0o666),
		os.WriteFile(filepath.Join(checkout, "integration/peers/callers.svg"), curve.Bytes(), 0o666))
}

// writeVersions writes one table per workload, comparing two versions of the library.
func (r *runner) writeVersions(out io.Writer) error {
	for _, w := range r.results {
		w.Columns = w.versionColumns()
		if err := templates.ExecuteTemplate(out, "table", w); err != nil {
			return err
		}
	}
	return nil
}

// writeTables writes the table of each result.
func writeTables(out io.Writer, results []result) error {
	for _, one := range results {
		if err := templates.ExecuteTemplate(out, "table", one); err != nil {
			return err
		}
	}
	return nil
}

// of returns the results of the given workloads.
func (r *runner) of(workloads []workload) (results []result) {
	for _, w := range workloads {
		results = append(results, r.On(w.Name))
	}
	return results
}

// versionColumns returns the columns of a table that compares two versions.
func (r result) versionColumns() []string {
	if r.Kind != benchrun.Load && r.Kind != benchrun.Fleet {
		return r.Columns
	}
	columns := []string{"÷ before"}
	for _, column := range slices.Concat(r.Columns, []string{"allocations"}) {
		// Skip the columns that compare against another client.
		if slices.ContainsFunc(r.Clients, func(c client) bool { return r.values(c.Name, column) != nil }) {
			columns = append(columns, column)
		}
	}
	for _, name := range []string{"p50 ms", "p99 ms", "client µs", "nodes µs", "node µs", "commands", "allocations"} {
		if slices.Contains(columns, name) {
			columns = append(columns, name+" ÷ before")
		}
	}
	return columns
}

// On returns the result of a workload.
func (r *runner) On(workload string) result {
	for _, one := range r.results {
		if one.Name == workload {
			return one
		}
	}
	return result{}
}

// In returns the results of the workloads in the given families.
func (r *runner) In(families ...string) []result {
	return slices.DeleteFunc(slices.Clone(r.results), func(one result) bool {
		return !slices.Contains(families, one.family)
	})
}

// Rough reports whether any result was measured with fewer or shorter runs than the default.
func (r *runner) Rough() bool {
	return slices.ContainsFunc(r.results, func(one result) bool { return one.Rough })
}

// Days returns the dates on which the results were measured, each with the revision that was measured.
func (r *runner) Days() string {
	days := map[string]bool{}
	for _, one := range r.results {
		days[fmt.Sprintf("%s (revision %s)", one.Day, cmp.Or(one.Revision, "unknown"))] = true
	}
	return strings.Join(slices.Sorted(maps.Keys(days)), " and ")
}

// Failures returns the errors of all failed runs.
func (r *runner) Failures() []string {
	var all []string
	for _, one := range r.results {
		all = append(all, one.Failures...)
	}
	return all
}

// Notes describes each client, or explains why it was not measured.
func (r *runner) Notes() []string {
	all := slices.Clone(r.Clients)
	for _, one := range r.results {
		all = append(all, one.Clients...) // saved results may include clients that this build lacks
	}
	var notes []string
	described := map[string]bool{}
	for _, c := range all {
		if !described[c.Name] {
			notes = append(notes, "**"+c.Title()+"**: "+c.Note)
		}
		described[c.Name] = true
	}
	for _, name := range slices.Sorted(maps.Keys(missing)) {
		if !described[name] {
			notes = append(notes, missing[name])
		}
	}
	return notes
}

// curve plots throughput and latency against the number of goroutines.
func (r *runner) curve() *report.Picture {
	chart := func(scale report.Scale, column string) *report.Chart {
		chart := &report.Chart{
			X: report.Axis{Name: "goroutines", Scale: report.Log, Format: report.Grouped[float64]},
			Y: report.Axis{Scale: scale, Format: tick},
		}
		for _, c := range r.On("callers10").Clients {
			line := report.Line{Name: c.Title()}
			for _, step := range r.In("callers") {
				line.Points = append(line.Points, report.Point{X: float64(step.Workers), Y: step.Median(c.Name, column)})
			}
			chart.Lines = append(chart.Lines, line)
		}
		return chart
	}
	return &report.Picture{Title: "Overload", Blocks: []report.Block{
		{Heading: "Locks per second", Chart: chart(report.Linear, "locks/s")},
		{Heading: "Median latency (ms)", Chart: chart(report.Log, "p50 ms")},
	}}
}

// tick formats an axis label. The value may be less than 1.
func tick(value float64) string {
	if value > 0 && value < 1 {
		return strconv.FormatFloat(value, 'g', 1, 64)
	}
	return report.Grouped(value)
}

// Machines describes the machines on which the results were measured.
func (r *runner) Machines() (all []string) {
	for _, one := range r.results {
		if one.Machine != "" && !slices.Contains(all, one.Machine) {
			all = append(all, one.Machine)
		}
	}
	return all
}

// Hardware is like Machines, but returns one line, with only each kind of CPU and its number of cores.
func (r *runner) Hardware() string {
	var kinds []string
	for _, description := range r.Machines() {
		beforeVersions, _, _ := strings.Cut(description, " cores")
		if kind := strings.ReplaceAll(beforeVersions, "\n", ", ") + " cores"; !slices.Contains(kinds, kind) {
			kinds = append(kinds, kind)
		}
	}
	return strings.Join(kinds, "; ")
}

// machine returns the CPU and the versions of all servers and clients. It omits what it can't find
// out, such as the CPU model on systems other than Linux.
var machine = sync.OnceValue(func() string {
	return shell(`sed -n 's/^model name.*: //p' /proc/cpuinfo | head -n 1
echo "$(nproc) cores, $(uname -sr), $(go env GOVERSION)"
redis-server --version; postgres --version
go list -m github.com/go-redsync/redsync/v4 github.com/redis/go-redis/v9 github.com/redis/rueidis github.com/jackc/pgx/v5 go.etcd.io/etcd/client/v3`)
})

// revision returns the commit of the working tree, followed by "-dirty" if its source code has been
// modified. It returns "" outside a git checkout.
var revision = sync.OnceValue(func() string {
	return strings.Join(strings.Fields(shell(`git rev-parse --short=8 HEAD || exit
[ -z "$(git status --porcelain -- ':/*.go' ':/*.lua' ':/*go.mod')" ] || echo dirty`)), "-")
})

// diskTime returns how long 100 small synchronous writes take, as GNU dd reports it.
func diskTime() string {
	return strings.TrimSpace(shell(`file=$(mktemp)
LC_ALL=C dd if=/dev/zero of="$file" bs=100 count=100 oflag=dsync 2>&1 | sed -n 's/.*copied, \([^,]*\),.*/\1/p'; rm "$file"`))
}

func shell(script string) string {
	out, _ := exec.Command("sh", "-c", script).Output()
	return string(out)
}
