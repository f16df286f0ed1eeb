package bench

import (
	"fmt"
	"runtime"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// Benchfmt returns the run in Go's benchmark format, which benchstat reads.
func (r *Result) Benchfmt() string { return benchfmt(r) }

// Benchfmt returns every run in Go's benchmark format, not only the medians.
func (c *Comparison) Benchfmt() string { return benchfmt(c.Runs...) }

// Benchfmt returns each step in Go's benchmark format.
func (c *Curve) Benchfmt() string { return benchfmt(c.Steps...) }

func benchfmt(rows ...*Result) string {
	var out strings.Builder
	fmt.Fprintf(&out, "goos: %s\ngoarch: %s\n", runtime.GOOS, runtime.GOARCH)
	out.WriteString("Unit p50-ns/op better=lower\nUnit p99-ns/op better=lower\nUnit locks/s better=higher\n")
	for _, row := range rows {
		for _, r := range row.runs() {
			switch {
			case r.Interrupted: // A partial run is not a comparable sample.
			case r.Locks == 0: // It has no latency, but omitting it would hide the worst regression.
				fmt.Fprintf(&out, "%s\t1\t0 locks/s\n", r.benchmarkName())
			default:
				fmt.Fprintf(&out, "%s\t%d\t%.0f p50-ns/op\t%.0f p99-ns/op\t%.2f locks/s\n", r.benchmarkName(), r.Locks, r.p50()*1e6, r.p99()*1e6, r.PerSecond)
			}
		}
	}
	return out.String()
}

// benchmarkName identifies a run by its flags. Benchstat compares only runs with the same name and header,
// so neither contains what may change from one day to the next, such as addresses and the Redis version.
func (r *Result) benchmarkName() string {
	name := "BenchmarkLock"
	l := r.Load
	add := func(applies bool, key string, value any) {
		if applies {
			name += "/" + key + "=" + strings.NewReplacer(" ", "", "/", "_").Replace(fmt.Sprint(value))
		}
	}

	add(r.Layout == testbed.Independent, "nodes", r.NodeCount)
	add(r.Layout != testbed.Independent, "nodes", r.Layout)
	add(r.Letter != "", "layout", r.Letter)
	add(r.RTT != nil, "rtt", r.roundTrips())
	add(r.Durable, "durable", true)
	add(r.Scenario != Healthy, "scenario", string(r.Scenario))
	add(r.Faults != nil, "faults", r.faultNames())
	add(l.Plain, "plain", true)
	add(l.Keys != "distinct", "keys", l.Keys)
	add(l.Hold > 0, "hold", l.Hold)
	add(l.Processes > 1, "processes", l.Processes)
	add(!l.OnDemand, "workers", l.Workers)
	add(l.Rate > 0, "rate", strconv.FormatFloat(l.Rate, 'f', -1, 64))
	return name
}
