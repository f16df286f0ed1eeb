// Command peers benchmarks this library against other locks, or against another version of itself.
// It is a separate module, so that the library does not depend on the locks it is compared with.
//
// Each run measures one client, with new processes and new servers on loopback. The clients alternate,
// so background load on the machine affects all of them equally. The load generator and the Redis
// servers are shared with redlock bench. Package benchrun contains the code that runs in the client
// processes.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	defaultRounds = 5
	defaultLength = time.Second
)

// options holds the command-line flags. See main for their descriptions.
type options struct {
	base, only, clients       string
	checkout, save, profile   string
	rounds, longRounds, fleet int
	length                    time.Duration
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("peers: ")
	var o options
	flag.StringVar(&o.base, "base", "", "compare this library with another version of itself: a checkout's directory, or a git revision")
	flag.StringVar(&o.only, "only", "", "workloads, comma-separated: "+strings.Join(families(), ", ")+
		", one of a family such as far20, occasional, rare, throttled, hotkey, semaphore, capacity, stall, stallholders, resetholders or resetholderswaited, or none; default all, with -base 1, 16, 64 and 256 workers")
	flag.StringVar(&o.clients, "clients", "", "clients, comma-separated, such as Fenced,redsync; default all, with -base Fenced,Plain")
	flag.IntVar(&o.rounds, "rounds", defaultRounds, "runs per client; long workloads have fewer")
	flag.IntVar(&o.longRounds, "long-rounds", 0, "runs per client for every workload, including the long ones")
	flag.IntVar(&o.fleet, "fleet", 0, "use this many `processes` in the fleet workloads")
	flag.DurationVar(&o.length, "turn", defaultLength, "how long to measure each run; use -rounds 2 -turn 300ms for a quick check")
	flag.StringVar(&o.checkout, "write", "", "write docs/benchmarks.md and the results into this `checkout`; default: both on stdout")
	flag.StringVar(&o.save, "save", "", "save results in this `file`; workloads that are not measured keep their saved results")
	flag.StringVar(&o.profile, "profile", "",
		"write a CPU profile of each run of this library into this `directory`; for Spread, one for each stage, and the log")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := compare(ctx, o); err != nil {
		log.Fatal(err)
	}
}

// compare runs the benchmarks and writes the results. If some runs fail, it still does both, and then
// returns their errors.
func compare(ctx context.Context, o options) (err error) {
	if err := o.complete(); err != nil {
		return err
	}
	if workerTags != "etcd" {
		missing["etcd"] = "etcd was not measured because the benchmark was built without -tags etcd."
	}
	r := &runner{Rounds: o.rounds, Length: o.length, longRounds: o.longRounds, profiles: o.profile}
	if o.profile != "" {
		if err := os.MkdirAll(o.profile, 0o777); err != nil {
			return err
		}
	}
	if o.save != "" {
		if err := r.restore(o.save); err != nil {
			return err
		}
	}
	if r.dir, err = os.MkdirTemp("", "peers-*"); err != nil {
		return err
	}
	defer os.RemoveAll(r.dir)
	if o.only == "none" && len(r.results) == 0 {
		return fmt.Errorf("%s has no saved results: measure first, without -only none", o.save)
	}
	if o.only != "none" {
		if err := r.addClients(ctx, o.wantedClients(), o.base); err != nil {
			return err
		}
	}
	var failures []error
	for _, w := range o.wantedWorkloads() {
		found, err := r.measure(ctx, w)
		if err != nil {
			return err
		}
		for _, failure := range found.Failures {
			failures = append(failures, errors.New(failure))
		}
		r.add(found)
		if o.save != "" {
			failures = append(failures, r.save(o.save))
		}
	}
	switch {
	case o.base != "":
		err = r.writeVersions(os.Stdout)
	case o.checkout == "" && o.only != "" && o.only != "none":
		err = writeTables(os.Stdout, r.of(o.wantedWorkloads()))
	default:
		err = r.writePages(o.checkout)
	}
	return errors.Join(append(failures, err)...)
}

// complete validates the options, and applies the defaults for -base.
func (o *options) complete() error {
	switch {
	case (o.checkout != "" || o.save != "") && (o.base != "" || o.clients != "" || o.fleet != 0):
		return errors.New("-write and -save produce the published pages: omit -base, -clients and -fleet")
	case o.fleet < 0 || o.longRounds < 0:
		return errors.New("-fleet and -long-rounds must not be negative")
	case o.checkout != "" && o.only != "" && o.save == "":
		return errors.New("-write is for the whole page: with -only, it takes the rest from -save")
	case o.only == "none" && o.save == "":
		return errors.New("-only none writes the page from a file: use -save as well")
	case o.rounds < 1 || o.length <= 0:
		return errors.New("-rounds is at least 1, and -turn is a time such as 1s")
	}
	if o.base != "" {
		o.clients = cmp.Or(o.clients, "Fenced,Plain")
		o.only = cmp.Or(o.only, "single,distinct")
	}
	if o.only == "none" {
		return nil
	}
	for name := range strings.SplitSeq(o.only, ",") {
		if !slices.ContainsFunc(workloads, func(w workload) bool { return w.chosenBy(name) }) {
			return fmt.Errorf("there is no workload %q: see -help", name)
		}
	}
	if len(o.wantedWorkloads()) == 0 {
		return errors.New("nothing to do: see -help for workloads and clients")
	}
	return nil
}

func (o *options) wantedClients() []client {
	return slices.DeleteFunc(slices.Clone(clients), func(c client) bool { return !chosen(o.clients, c.Name) })
}

// wantedWorkloads returns the selected workloads that include at least one selected client.
func (o *options) wantedWorkloads() []workload {
	var wanted []workload
	for _, w := range workloads {
		hasClient := slices.ContainsFunc(w.clients, func(name string) bool { return chosen(o.clients, name) })
		if hasClient && w.chosenBy(o.only) && (o.base != "" || !w.versions) {
			if w.Size > 0 {
				w.Size = cmp.Or(o.fleet, w.Size)
			}
			wanted = append(wanted, w)
		}
	}
	return wanted
}

// families returns the names of the workload families.
func families() []string {
	var names []string
	for _, w := range workloads {
		names = append(names, w.family)
	}
	return slices.Compact(names)
}

// chosenBy reports whether list, the value of -only, selects the workload.
func (w workload) chosenBy(list string) bool { return chosen(list, w.family) || chosen(list, w.Name) }

// chosen reports whether a comma-separated list contains name. An empty list matches every name.
func chosen(list, name string) bool {
	return list == "" || slices.Contains(strings.Split(list, ","), name)
}
