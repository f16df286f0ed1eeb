package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/quorumlock/quorumlock/internal/report"
	"github.com/quorumlock/quorumlock/internal/testbed"
)

// Result is what a run found, of all processes together. Each process sends one for each interval.
type Result struct {
	Load        Load             `json:"load"` // durations are in nanoseconds
	Kind        testbed.Kind     `json:"kind"` // of nodes that were started; empty: they were running
	Machine     string           `json:"machine"`
	Started     time.Time        `json:"started"`
	Interrupted bool             `json:"interrupted"`
	Seconds     float64          `json:"seconds"` // that were measured
	Locks       int64            `json:"locks"`
	PerSecond   float64          `json:"locks_per_second"`
	Lock        Latency          `json:"lock"` // from when it was due until it was acquired
	Unlock      Latency          `json:"unlock"`
	Errors      map[string]int64 `json:"errors"`
	// Unfinished calls were waiting at the end, for more than a second. They count in Lock.
	Unfinished int64 `json:"unfinished"`
	Handoffs   int64 `json:"handoffs"` // locks from another caller in the same process
	Rounds     int64 `json:"rounds"`   // in which the nodes were asked for a lock
	Fewest     int64 `json:"fewest"`   // locks of one worker
	Most       int64 `json:"most"`
	// CPU is that of the processes, not of the nodes. Until finish, it is for all locks.
	CPU    float64             `json:"cpu_us_per_lock"`
	Memory uint64              `json:"memory_bytes"` // of the processes, at the end
	Nodes  []NodeResult        `json:"nodes"`
	Faults []testbed.Injection `json:"faults"`
	Series []Point             `json:"series"`
	Others Others              `json:"others,omitzero"` // with Load.Leases

	PerWorker []int64 `json:"-"` // locks of each
	Waited    Latency `json:"-"` // of a process: how long the calls of Unfinished have waited
	failed    error   // of a process, after it had sent all that it measured
}

// Others is what the load did to others, who want something else.
type Others struct {
	Leases int64   `json:"leases"` // that the processes held from before the load until its end
	Lost   int64   `json:"lost"`   // of these
	Lock   Latency `json:"lock"`   // of another process, for a free key
}

// Latency is a histogram, of which JSON has some percentiles in milliseconds. It has the number of
// latencies in each bucket of 1 %. Bucket N is for about e^(N/100) µs.
type Latency map[int]int64

// MarshalJSON implements json.Marshaler.
func (l Latency) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, `{"p50_ms":%v,"p99_ms":%v,"p999_ms":%v,"max_ms":%v}`, l.at(50), l.at(99), l.at(99.9), l.at(100)), nil
}

func (l Latency) record(d time.Duration) {
	l[int(math.Round(100*math.Log(float64(max(1, d.Microseconds())))))]++
}

func (l Latency) merge(more Latency) {
	for bucket, count := range more {
		l[bucket] += count
	}
}

func (l Latency) count() (all int64) {
	for _, count := range l {
		all += count
	}
	return all
}

// at returns the latency in milliseconds that so many percent do not exceed.
func (l Latency) at(percent float64) float64 {
	left := percent / 100 * float64(l.count())
	for _, bucket := range slices.Sorted(maps.Keys(l)) {
		if left -= float64(l[bucket]); left <= 0 {
			return math.Round(math.Exp(float64(bucket)/100)) / 1000
		}
	}
	return 0
}

// NodeResult is what one node did.
type NodeResult struct {
	Addr    string  `json:"addr"`
	Version string  `json:"version"`
	Granted int64   `json:"granted"`
	Refused int64   `json:"refused"` // mostly because another client had the key
	Failed  int64   `json:"failed"`  // requests without a usable answer
	Answer  Latency `json:"answer"`
	Left    int     `json:"left"`            // keys that it still had after everything was released
	Error   string  `json:"error,omitempty"` // the last one
}

// Point is one interval of the run.
type Point struct {
	At        float64 `json:"at_s"` // its middle
	PerSecond float64 `json:"locks_per_second"`
	P50       float64 `json:"p50_ms"` // of Lock
	P99       float64 `json:"p99_ms"`
	Memory    uint64  `json:"memory_bytes"`

	processes int // that have sent their part of it
	lock      Latency
}

// String is the point for a line of progress.
func (p *Point) String() string {
	return fmt.Sprintf("%s locks/s, p50 %s, p99 %s", report.Grouped(p.PerSecond), short(p.P50), short(p.P99))
}

func newResult(l Load) *Result {
	machine := fmt.Sprintf("%d cores, %s/%s, %s", runtime.NumCPU(), runtime.GOOS, runtime.GOARCH, runtime.Version())
	return &Result{Load: l, Machine: machine, Lock: Latency{}, Unlock: Latency{}, Waited: Latency{}, Errors: map[string]int64{}, Others: Others{Leases: int64(l.Leases * l.Processes)}}
}

// node returns the result of the node at addr.
func (r *Result) node(addr string) *NodeResult {
	i := slices.IndexFunc(r.Nodes, func(n NodeResult) bool { return n.Addr == addr })
	if i < 0 {
		i, r.Nodes = len(r.Nodes), append(r.Nodes, NodeResult{Addr: addr, Answer: Latency{}})
	}
	return &r.Nodes[i]
}

// add adds what a process has sent for an interval. It returns a point when all processes have sent
// theirs.
func (r *Result) add(p *Result, interval int) *Point {
	r.Locks += p.Locks
	r.Unfinished += p.Waited.count()
	r.Handoffs += p.Handoffs
	r.Rounds += p.Rounds
	r.CPU += p.CPU
	r.Others.Lost += p.Others.Lost
	r.Lock.merge(p.Lock)
	r.Lock.merge(p.Waited)
	r.Unlock.merge(p.Unlock)
	r.PerWorker = append(r.PerWorker, p.PerWorker...)
	for text, count := range p.Errors {
		r.Errors[text] += count
	}
	for _, from := range p.Nodes {
		n := r.node(from.Addr)
		n.Granted += from.Granted
		n.Refused += from.Refused
		n.Failed += from.Failed
		n.Error = cmp.Or(from.Error, n.Error)
		n.Answer.merge(from.Answer)
	}
	length := r.Load.interval().Seconds()
	if interval == len(r.Series) {
		r.Series = append(r.Series, Point{At: (float64(interval) + 0.5) * length, lock: Latency{}})
	}
	point := &r.Series[interval]
	point.lock.merge(p.Lock)
	point.PerSecond += float64(p.Locks) / length
	point.P50, point.P99 = point.lock.at(50), point.lock.at(99)
	point.Memory += p.Memory
	if point.processes++; point.processes < r.Load.Processes {
		return nil
	}
	r.Memory = point.Memory
	return point
}

// finish makes the figures of the sums, when all processes have ended.
func (r *Result) finish(measured time.Duration) {
	// An interval that was interrupted does not count.
	r.Series = r.Series[:min(len(r.Series), int(measured/r.Load.interval()))]
	r.Seconds = measured.Seconds()
	r.PerSecond = float64(r.Locks) / r.Seconds
	r.CPU /= float64(max(1, r.Locks))
	r.Fewest, r.Most = slices.Min(r.PerWorker), slices.Max(r.PerWorker)
}

// Problem says why the run is a failure; nil when it is none.
func (r *Result) Problem() error {
	switch {
	case r.failed != nil:
		return r.failed
	case r.Locks == 0:
		return errors.New("no lock succeeded")
	}
	for _, n := range r.Nodes {
		if n.Left > 0 && len(r.Faults) == 0 { // a node that was killed comes back with keys, which expire
			return fmt.Errorf("%s still had %d keys after everything was released; they are deleted", n.Addr, n.Left)
		}
	}
	return nil
}

// Text is what a page says, for a terminal of 80 columns: its lead, its tables without the texts at
// their ends, and its footer.
func Text(p *report.Page) string {
	var out strings.Builder
	fmt.Fprintln(&out, strings.Join(p.Lead, "\n"))
	for _, block := range p.Blocks {
		if block.Table == nil {
			continue
		}
		columns := len(block.Table.Head)
		if block.Table.Tail {
			columns--
		}
		fmt.Fprintln(&out)
		t := tabwriter.NewWriter(&out, 0, 0, 2, ' ', tabwriter.AlignRight)
		for _, row := range append([][]string{block.Table.Head}, block.Table.Rows...) {
			fmt.Fprintln(t, strings.Join(row[:columns], "\t")+"\t")
		}
		t.Flush()
	}
	fmt.Fprintln(&out, "\n"+strings.Join(p.Footer, "\n"))
	return out.String()
}

// Page shows the result with charts.
func (r *Result) Page() *report.Page {
	latencies := &report.Table{Head: []string{"", "p50", "p99", "p99.9", "max"}}
	addLatency := func(name string, l Latency) {
		latencies.Rows = append(latencies.Rows, []string{name, short(l.at(50)), short(l.at(99)), short(l.at(99.9)), short(l.at(100))})
	}
	addLatency("lock", r.Lock)
	addLatency("unlock", r.Unlock)
	nodes := &report.Table{Head: []string{"node", "granted", "refused", "failed", "p50", "p99", "last error"}, Tail: true}
	for _, n := range r.Nodes {
		nodes.Rows = append(nodes.Rows, []string{n.Addr, report.Grouped(n.Granted), report.Grouped(n.Refused), report.Grouped(n.Failed),
			short(n.Answer.at(50)), short(n.Answer.at(99)), n.Error})
	}
	return &report.Page{
		Title: "What a lock costs", Lead: append([]string{report.Grouped(r.PerSecond) + " locks/s"}, r.lead(fmt.Sprintf("%d workers", r.Load.Workers))...),
		Blocks: []report.Block{
			{Heading: "Latency", Table: latencies},
			{Heading: "Latency over time", Chart: r.chart(report.Axis{Name: "latency", Scale: report.Log, Format: short}, []string{"p50", "p99"}, func(p Point) []float64 { return []float64{p.P50, p.P99} })},
			{Heading: "Throughput over time", Chart: r.chart(report.Axis{Format: report.Grouped[float64]}, []string{"locks per second"}, func(p Point) []float64 { return []float64{p.PerSecond} })},
			{Heading: "Memory over time", Text: "What the processes that lock held together.",
				Chart: r.chart(report.Axis{Format: func(v float64) string { return report.Grouped(v) + " MB" }}, []string{"memory"},
					func(p Point) []float64 { return []float64{float64(p.Memory) / (1 << 20)} })},
			{Heading: "Nodes", Text: "Refused: mostly, because another client had the key. Latencies are those of one node's answers.", Table: nodes},
		},
		Footer: r.notes(),
	}
}

// chart draws figures over time, with the faults behind them.
func (r *Result) chart(y report.Axis, names []string, values func(Point) []float64) *report.Chart {
	seconds := func(v float64) string { return fmt.Sprintf("%g s", math.Round(v*100)/100) }
	c := &report.Chart{
		About: names[0] + " over time", X: report.Axis{Name: "time", Max: r.Seconds, Format: seconds}, Y: y,
		Lines: report.Lines(r.Series, func(p Point) float64 { return p.At }, names, values),
	}
	for _, f := range r.Faults {
		c.Bands = append(c.Bands, report.Band{From: f.Started.Sub(r.Started).Seconds(), To: f.Over.Sub(r.Started).Seconds(),
			Name: fmt.Sprintf("%s:%s", f.Fault.Kind, f.Fault.Target)})
	}
	return c
}

// lead says what was measured: on which nodes, what workers did, and where and when.
func (r *Result) lead(workers string) []string {
	l := &r.Load
	if l.Processes > 1 {
		workers += fmt.Sprintf(" in each of %d processes", l.Processes)
	}
	if l.Rate > 0 {
		workers += fmt.Sprintf(", %g locks/s wanted", l.Rate)
	}
	if l.Hold > 0 {
		workers += fmt.Sprintf(", held for %v", l.Hold)
	}
	if l.Plain {
		workers += ", mode plain"
	}
	return []string{
		fmt.Sprintf("%d %s, version %s", len(r.Nodes), r.Kind.Plural(), r.Nodes[0].Version),
		fmt.Sprintf("%s, keys %s, TTL %v, %s", workers, l.Keys, l.TTL, short(r.Seconds*1000)),
		r.Machine + ", " + r.Started.Format(time.DateTime),
	}
}

// notes are the figures that need words.
func (r *Result) notes() []string {
	notes := []string{fmt.Sprintf("A lock cost the client %s of processor time; it held %d MB at the end.", short(r.CPU/1000), r.Memory>>20)}
	if r.Load.Keys != "distinct" && r.Locks > 0 {
		notes = append(notes, fmt.Sprintf("%.0f %% of the locks came from another caller in the process; %.2f rounds for each lock.",
			100*float64(r.Handoffs)/float64(r.Locks), float64(r.Rounds)/float64(r.Locks)),
			fmt.Sprintf("Each worker got %s to %s locks.", report.Grouped(r.Fewest), report.Grouped(r.Most)))
	}
	if r.Unfinished > 0 {
		notes = append(notes, fmt.Sprintf("%d calls were still waiting at the end, each for more than 1s.", r.Unfinished))
	}
	notes = append(notes, r.incidents()...)
	if r.Interrupted {
		notes = append(notes, "The run was interrupted.")
	}
	return notes
}

// incidents are the errors and the faults.
func (r *Result) incidents() []string {
	var all []string
	for _, text := range slices.Sorted(maps.Keys(r.Errors)) {
		all = append(all, fmt.Sprintf("%s times: %s", report.Grouped(r.Errors[text]), text))
	}
	for _, f := range r.Faults {
		all = append(all, fmt.Sprintf("%s, %.2fs to %.2fs", faultText(f), f.Started.Sub(r.Started).Seconds(), f.Over.Sub(r.Started).Seconds()))
	}
	return all
}

func faultText(f testbed.Injection) string {
	var nodes []string
	for _, n := range f.Nodes {
		nodes = append(nodes, strconv.Itoa(n+1))
	}
	return fmt.Sprintf("%s on node %s", f.Fault, strings.Join(nodes, ", "))
}

// short writes milliseconds.
func short(ms float64) string { return report.Short(time.Duration(ms * float64(time.Millisecond))) }

// Curve shows what more callers do to throughput, latency and others. Each step is a run of its
// own, on new nodes if they are started for it.
type Curve struct {
	Steps       []*Result `json:"steps"` // Load.Workers is the number of callers in each process
	Interrupted bool      `json:"interrupted"`

	failed error // of the step after the last one
}

// RunCurve measures with each number of callers in turn. It returns the steps until then also when
// one fails or ctx ends early.
func RunCurve(ctx context.Context, cfg Config, callers []int) (*Curve, error) {
	c := &Curve{}
	for _, cfg.Workers = range callers {
		cfg.Notify(Event{Text: report.Grouped(cfg.Workers) + " callers"})
		result, err := Run(ctx, cfg)
		if result != nil {
			c.Steps = append(c.Steps, result)
		}
		if c.Interrupted = ctx.Err() != nil; c.Interrupted || err != nil {
			c.failed = err
			break
		}
	}
	if len(c.Steps) == 0 {
		return nil, c.failed
	}
	return c, nil
}

// Problem says why the curve is a failure; nil when it is none.
func (c *Curve) Problem() error {
	var all []error
	for _, r := range c.Steps {
		if err := r.Problem(); err != nil {
			all = append(all, fmt.Errorf("%s callers: %w", report.Grouped(r.Load.Workers), err))
		}
	}
	if c.failed != nil && !c.Interrupted {
		all = append(all, fmt.Errorf("the next step failed: %w", c.failed))
	}
	return errors.Join(all...)
}

// Page shows the curve with charts.
func (c *Curve) Page() *report.Page {
	table := &report.Table{Head: []string{"callers", "locks/s", "p50", "p99", "max", "lost leases", "beside p50", "p99"}}
	notes := []string{
		"p50, p99, max: how long callers waited for a lock.",
		"Lost leases: of those that the same process held from before.",
		"Beside: how long another process needed to lock a free key.",
	}
	for _, r := range c.Steps {
		callers := report.Grouped(r.Load.Workers)
		table.Rows = append(table.Rows, []string{callers, report.Grouped(r.PerSecond), short(r.Lock.at(50)), short(r.Lock.at(99)), short(r.Lock.at(100)),
			fmt.Sprintf("%d of %d", r.Others.Lost, r.Others.Leases), short(r.Others.Lock.at(50)), short(r.Others.Lock.at(99))})
		for _, text := range r.incidents() {
			notes = append(notes, callers+" callers, "+text)
		}
	}
	if c.Interrupted {
		notes = append(notes, "The run was interrupted.")
	}
	last := c.Steps[len(c.Steps)-1]
	return &report.Page{
		Title: "What more callers do", Lead: c.Steps[0].lead("up to " + report.Grouped(last.Load.Workers) + " callers"),
		Blocks: []report.Block{
			{Heading: "Throughput", Chart: c.chart(report.Axis{Format: report.Grouped[float64]}, []string{"locks per second"},
				func(r *Result) []float64 { return []float64{r.PerSecond} })},
			{Heading: "Latency", Chart: c.chart(report.Axis{Scale: report.Log, Format: short}, []string{"p50", "p99", "beside, p50"},
				func(r *Result) []float64 { return []float64{r.Lock.at(50), r.Lock.at(99), r.Others.Lock.at(50)} })},
			{Heading: "Lost leases", Chart: c.chart(report.Axis{Format: report.Grouped[float64]}, []string{"lost leases"},
				func(r *Result) []float64 { return []float64{float64(r.Others.Lost)} })},
			{Heading: "All figures", Table: table},
		},
		Footer: notes,
	}
}

// chart draws figures over the number of callers.
func (c *Curve) chart(y report.Axis, names []string, values func(*Result) []float64) *report.Chart {
	callers := func(r *Result) float64 { return float64(r.Load.Workers) }
	return &report.Chart{About: names[0] + " by number of callers", X: report.Axis{Name: "callers", Scale: report.Log, Format: report.Grouped[float64]}, Y: y,
		Lines: report.Lines(c.Steps, callers, names, values)}
}
