package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/quorumlock/quorumlock/internal/lab/bench"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// benchWorker is the hidden subcommand that the client processes run.
const benchWorker = "bench-process"

// benchFlags are the flags of redlock bench. Most of them are fields of cfg.
type benchFlags struct {
	cfg       bench.Config
	reach     connectionFlags
	nodes     benchNodesFlag
	zones     []string
	setups    []bench.Setup // derived from nodes, zones and cfg.RTT
	scenarios []string
	repeat    int
	callers   []int
	faults    []string
	asJSON    bool
	benchfmt  bool
	path      string // where to write the HTML report
}

func newBench() *cobra.Command {
	f := &benchFlags{cfg: bench.Config{
		Load:   bench.Load{Duration: 10 * time.Second, TTL: redlock.DefaultTTL, MaxTTL: redlock.DefaultMaxTTL},
		Worker: workerCommand(benchWorker),
	}}
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure lock latency and throughput",
		Args:  noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.complete(cmd); err != nil {
				return err
			}
			return failure(f.run(cmd))
		},
	}

	f.add(cmd.Flags())
	addTopic(cmd, "setups", page("topics/setups"), "rtt", "zones", "repeat", "durable", "fault", "seed", "benchfmt")
	addTopic(cmd, "load", page("topics/load"), "callers", "processes", "keys", "hold", "ttl")
	addConnectionTopic(cmd, "max-ttl", "deployment")
	return cmd
}

func (f *benchFlags) add(flags *pflag.FlagSet) {
	cfg := &f.cfg
	flags.Var(&f.nodes, "nodes", "kind and number of nodes to start; a list such as 1,3,5 compares sizes (default 5 nodes of the first available kind)")
	flags.DurationSliceVar(&cfg.RTT, "rtt", nil, "simulated round-trip `TIMES`: one for all nodes, or one per node")
	flags.Lookup("rtt").DefValue = "" // or the help page says "(default [])"
	flags.StringArrayVar(&f.zones, "zones", nil, "start a node for each ZONE=TIME in this `LIST`; repeat the flag to compare layouts")
	flags.StringSliceVar(&f.scenarios, "scenarios", nil, "compare the scenarios in this `LIST`: healthy, slow, dead, zone-lost")
	flags.IntVar(&f.repeat, "repeat", 3, "`NUMBER` of runs for each row of a comparison; if given, also repeats a single setup")

	flags.BoolVar(&cfg.Durable, "durable", false, "start durable nodes, with appendfsync always instead of everysec")
	flags.IntVar(&cfg.Workers, "workers", 64,
		"`NUMBER` of goroutines that lock and unlock in each process; if omitted, --rate uses as many as it needs, up to "+report.Grouped(bench.MaxWorkers))
	flags.IntSliceVar(&f.callers, "callers", nil, "run once for each of these `NUMBERS` of workers (see below)")
	flags.IntVar(&cfg.Processes, "processes", 1, "`NUMBER` of client processes")
	flags.StringVar((*string)(&cfg.Keys), "keys", "distinct", "which `KEYS` to lock; see below")
	flags.Float64Var(&cfg.Rate, "rate", 0, "target rate in `LOCKS` per second (default unlimited)")
	flags.Var(&boundedFlag{&cfg.Hold, 0, time.Hour}, "hold", "how long to hold each lock")
	flags.Var(&boundedFlag{&cfg.Duration, 100 * time.Millisecond, 24 * time.Hour}, "duration", "how long each run measures")
	flags.Var(&boundedFlag{&cfg.TTL, 10 * time.Millisecond, time.Hour}, "ttl", "time to live of each lock")
	flags.BoolVar(&cfg.Plain, "plain", false, plainUsage)

	flags.StringArrayVar(&f.faults, "fault", nil, "inject a `FAULT` such as kill:2@5s+3s; can be repeated")
	flags.Uint64Var(&cfg.Seed, "seed", 1, "random seed `NUMBER` for choosing the nodes that faults hit")
	flags.BoolVar(&f.asJSON, "json", false, "print the result as JSON")
	flags.BoolVar(&f.benchfmt, "benchfmt", false, "print each run in Go's benchmark format")
	flags.StringVar(&f.path, "page", "", "write an HTML report with charts to `FILE`")

	f.reach.add(flags, useThese)
	group(flags, "Your Redis nodes", func(flags *pflag.FlagSet) {
		flags.Var(&boundedFlag{&cfg.MaxTTL, 10 * time.Millisecond, time.Hour}, "max-ttl",
			"maximum TTL; must match your clients' Config.MaxTTL [$REDLOCK_MAX_TTL]")
		flags.StringVar(&cfg.Deployment, "deployment", "", "deployment `NAME`; must match your clients' Config.Deployment [$REDLOCK_DEPLOYMENT]")
	})
}

// complete validates the flags and fills in the rest of the configuration.
func (f *benchFlags) complete(cmd *cobra.Command) error {
	given := cmd.Flags().Changed
	if err := f.completeLoad(given); err != nil {
		return err
	}
	if f.asJSON && f.benchfmt {
		return errors.New("--json and --benchfmt cannot be used together")
	}
	if err := f.completeSetups(given); err != nil {
		return err
	}
	return f.completeNodes(cmd)
}

// completeLoad handles the flags for the keys, the faults and the workers.
func (f *benchFlags) completeLoad(given func(flag string) bool) error {
	cfg := &f.cfg
	kind, _, err := cfg.Keys.Parse()
	if err != nil {
		return fmt.Errorf("--keys %q: %w", cfg.Keys, err)
	}
	if kind == "readers" && cfg.Plain {
		return fmt.Errorf("--keys %s: read locks are not available with --plain", cfg.Keys)
	}

	cfg.Faults, err = nodeFaults(f.faults)
	if err != nil {
		return err
	}

	if len(f.callers) > 0 {
		if err := f.completeCurve(given); err != nil {
			return err
		}
	}
	if err := f.checkWorkers(); err != nil {
		return err
	}
	if !(cfg.Rate >= 0 && cfg.Rate <= 1e9) {
		return errors.New("--rate must be a number from 0 to 1e9")
	}
	if cfg.Rate > 0 && !given("workers") && !given("callers") {
		cfg.Workers = bench.MaxWorkers
		cfg.OnDemand = true
	}
	return nil
}

// These limits keep a mistyped number from exhausting the machine's memory or its processes.
const (
	mostWorkers      = 100_000 // in each process
	mostProcesses    = 1_000
	mostWorkersInAll = 1_000_000
)

func (f *benchFlags) checkWorkers() error {
	workers := slices.Max(append([]int{f.cfg.Workers}, f.callers...))
	switch processes := f.cfg.Processes; {
	case workers < 1 || workers > mostWorkers:
		return fmt.Errorf("--workers must be a number from 1 to %d", mostWorkers)
	case processes < 1 || processes > mostProcesses:
		return fmt.Errorf("--processes must be a number from 1 to %d", mostProcesses)
	case workers*processes > mostWorkersInAll:
		return fmt.Errorf("%d processes with %d workers each exceed the limit of %d workers in all", processes, workers, mostWorkersInAll)
	}
	return nil
}

// completeNodes handles the flags that depend on whether bench starts its own nodes.
func (f *benchFlags) completeNodes(cmd *cobra.Command) (err error) {
	cfg := &f.cfg
	cfg.Existing, err = f.reach.given(cmd, &cfg.Nodes, "max-ttl", "deployment")
	if err != nil {
		return err
	}

	if err := f.checkDurable(); err != nil {
		return err
	}

	if len(cfg.Existing) == 0 {
		cfg.MaxTTL = cfg.TTL // restarted nodes wait that long
	} else if cmd.Flags().Changed("ttl") && cfg.TTL > cfg.MaxTTL {
		return errors.New("--ttl must not be longer than --max-ttl")
	}
	cfg.TTL = min(cfg.TTL, cfg.MaxTTL)
	return nil
}

func (f *benchFlags) checkDurable() error {
	nodes := f.cfg.Nodes
	canBeDurable := len(f.cfg.Existing) == 0 && nodes.Layout == testbed.Independent && nodes.Kind != testbed.Embedded
	if f.cfg.Durable && !canBeDurable {
		return errors.New("--durable works only on independent docker or process nodes that bench starts")
	}
	return nil
}

// completeCurve validates --callers and applies its defaults for --hold and --ttl.
func (f *benchFlags) completeCurve(given func(flag string) bool) error {
	cfg := &f.cfg
	cfg.Leases = 100
	if !given("hold") {
		cfg.Hold = 10 * time.Millisecond
	}
	if !given("ttl") {
		cfg.TTL = 3 * time.Second
	}

	slices.Sort(f.callers)
	switch {
	case given("workers"):
		return errors.New("--callers and --workers cannot be used together")
	case slices.Min(f.callers) < 1 || slices.Max(f.callers) > mostWorkers:
		return fmt.Errorf("--callers must list numbers from 1 to %d, such as 10,1000,100000", mostWorkers)
	case cfg.Duration < cfg.TTL:
		return fmt.Errorf("--duration %v must be at least --ttl %v, or lost leases would go unnoticed", cfg.Duration, cfg.TTL)
	}
	return nil
}

// nodeFaults parses faults, and rejects any that do not target nodes.
func nodeFaults(texts []string) ([]testbed.Fault, error) {
	var faults []testbed.Fault
	for _, text := range texts {
		fault, err := testbed.ParseFault(text)
		if err != nil {
			return nil, err
		}
		if fault.Kind == testbed.Nodes || slices.Contains([]string{"client", "holder", "operator"}, fault.Target) {
			return nil, fmt.Errorf("fault %s: bench can only inject faults into nodes", fault)
		}
		faults = append(faults, fault)
	}
	return faults, nil
}

// run measures one setup or compares several, and prints the result.
func (f *benchFlags) run(cmd *cobra.Command) error {
	if f.path != "" {
		if err := checkWritable(f.path); err != nil {
			return fmt.Errorf("--page: %w", err)
		}
	}

	var result benchResult
	err := withFallback(cmd, &f.cfg.Nodes, func() (err error) {
		if err := f.checkDurable(); err != nil { // The fallback may be embedded nodes.
			return err
		}
		result, err = f.measure(cmd)
		return err
	})
	if err != nil {
		return err
	}

	page := result.Page()
	err = f.print(cmd, result, page)
	if f.path != "" {
		err = errors.Join(err, f.savePage(page, result.Problem()))
	}
	return errors.Join(err, result.Problem())
}

// benchResult is the result of a single run, a comparison or a curve.
type benchResult interface {
	Page() *report.Page
	Benchfmt() string
	Problem() error
}

// measure runs the kind of benchmark that the flags select, and shows its progress.
func (f *benchFlags) measure(cmd *cobra.Command) (benchResult, error) {
	cfg := f.cfg
	cfg.Notify = benchProgress(cmd.ErrOrStderr(), isTerminal(cmd.ErrOrStderr()), cfg.Duration)
	defer cfg.Notify(bench.Event{}) // clears the status line

	switch {
	case len(f.callers) > 0:
		return bench.RunCurve(cmd.Context(), cfg, f.callers)
	case f.compares() || cmd.Flags().Changed("repeat"):
		return bench.Compare(cmd.Context(), cfg, f.setups, f.wantedScenarios(), f.repeat)
	}
	return bench.Run(cmd.Context(), cfg)
}

func (f *benchFlags) print(cmd *cobra.Command, result benchResult, page *report.Page) (err error) {
	switch {
	case f.asJSON:
		err = json.NewEncoder(cmd.OutOrStdout()).Encode(result)
	case f.benchfmt:
		_, err = io.WriteString(cmd.OutOrStdout(), result.Benchfmt())
		fmt.Fprint(cmd.ErrOrStderr(), bench.Summary(page))
	default:
		_, err = io.WriteString(cmd.OutOrStdout(), bench.Text(page))
	}
	return err
}

// savePage writes the HTML report. It includes the problem, which the terminal shows as the command's error.
func (f *benchFlags) savePage(page *report.Page, problem error) error {
	if problem != nil {
		page.Warnings = append(strings.Split(problem.Error(), "\n"), page.Warnings...)
	}

	var html bytes.Buffer
	err := page.Write(&html)
	return errors.Join(err, os.WriteFile(f.path, html.Bytes(), 0o666))
}

// checkWritable returns an error if a file cannot be written at path. It leaves the path as it was.
func checkWritable(path string) error {
	if created, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666); err == nil {
		return errors.Join(created.Close(), os.Remove(path))
	}
	if info, err := os.Stat(path); err == nil && info.Mode()&os.ModeNamedPipe != 0 {
		return nil // Closing a pipe would end its reader's input.
	}
	existing, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o666)
	if err != nil {
		return err
	}
	return existing.Close()
}

// benchProgress prints events. On a terminal, the current run and its latest figures share one status
// line, so that they do not push the result off the screen. An empty event clears that line.
func benchProgress(w io.Writer, live bool, duration time.Duration) func(bench.Event) {
	run := ""
	return func(e bench.Event) {
		run = cmp.Or(e.Run, run)
		if !live {
			e = bench.Event{Text: cmp.Or(e.Text, e.Run)}
		} else {
			fmt.Fprint(w, "\r\x1b[K")
		}

		switch {
		case e.Text != "":
			fmt.Fprintf(w, "redlock: %s\n", e.Text)
		case e.Run != "":
			fmt.Fprint(w, run)
		case e.Point != nil && run != "":
			fmt.Fprintf(w, "%s; %s locks/s", run, report.Grouped(e.Point.PerSecond))
		case e.Point != nil:
			fmt.Fprintf(w, "%3.0fs of %v: %s", e.Point.At, duration, e.Point)
		}
	}
}
