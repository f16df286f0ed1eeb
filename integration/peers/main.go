// Command peers compares this library with others, or with another version of itself. Each turn has
// a client in a new process, and new servers on loopback. Clients take turns in rounds, so that
// what the machine does meanwhile hits all of them. It is a module of its own, so that the library
// does not depend on what it is compared with.
//
// The load and the Redis servers are those of redlock bench. Package turn is what runs in the
// process of a turn.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"log"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"
)

// options are the flags, which describe them.
type options struct {
	base, only, clients, docs string
	rounds                    int
	turn                      time.Duration
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("peers: ")
	var o options
	flag.StringVar(&o.base, "base", "", "compare this library with another version of itself: a checkout's directory, or a git revision")
	flag.StringVar(&o.only, "only", "", "workloads, comma-separated: distinct, single, contended, hung, disk, callers; default all, with -base 1, 16, 64 and 256 workers")
	flag.StringVar(&o.clients, "clients", "", "clients, comma-separated, such as Fenced,redsync; default all, with -base Fenced,Plain")
	flag.IntVar(&o.rounds, "rounds", 7, "how often each client has its turn")
	flag.DurationVar(&o.turn, "turn", time.Second, "how long a turn is measured; -rounds 2 -turn 300ms shows that everything works")
	flag.StringVar(&o.docs, "docs", "", "write benchmarks.md and callers.svg into this directory; default: the page on stdout")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := compare(ctx, o); err != nil {
		log.Fatal(err)
	}
}

func compare(ctx context.Context, o options) (err error) {
	if o.docs != "" && (o.base != "" || o.only != "" || o.clients != "") {
		return errors.New("-docs is for the whole page: without -base, -only and -clients")
	}
	if o.rounds < 1 || o.turn <= 0 {
		return errors.New("-rounds is at least 1, and -turn is a time such as 1s")
	}
	if o.base != "" {
		o.clients = cmp.Or(o.clients, "Fenced,Plain")
		o.only = cmp.Or(o.only, "single,distinct")
	}
	if workerTags != "etcd" {
		missing = append(missing, "etcd is left out: this program was compiled without -tags etcd.")
	}
	wantedClients := slices.DeleteFunc(slices.Clone(clients), func(c client) bool {
		return !chosen(o.clients, c.Name)
	})
	wantedWorkloads := slices.DeleteFunc(slices.Clone(workloads), func(w workload) bool {
		return !chosen(o.only, w.family()) || w.versions && o.base == ""
	})
	if len(wantedClients) == 0 || len(wantedWorkloads) == 0 {
		return errors.New("nothing to do: see -help for workloads and clients")
	}

	r := &run{Rounds: o.rounds, Turn: o.turn}
	if r.dir, err = os.MkdirTemp("", "peers-*"); err != nil {
		return err
	}
	defer os.RemoveAll(r.dir)
	if err := r.addClients(ctx, wantedClients, o.base); err != nil {
		return err
	}
	for _, w := range wantedWorkloads {
		if err := r.measure(ctx, w); err != nil {
			return err
		}
	}
	if o.base != "" {
		return r.writeVersions(os.Stdout)
	}
	return r.writePage(o.docs)
}

// chosen reports whether a comma-separated list has a name. An empty list has all.
func chosen(list, name string) bool {
	return list == "" || slices.Contains(strings.Split(list, ","), name)
}
