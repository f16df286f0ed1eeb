package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
	"github.com/quorumlock/quorumlock/internal/testbed"
)

// before ends the name of a client in another version of this library.
const before = " before"

// run is everything that was measured.
type run struct {
	Rounds  int           // how often each client has its turn
	Turn    time.Duration // how long that is measured
	Clients []client
	dir     string // of its temporary files
	results []result
}

// measure has all clients do a workload, in rounds. The order changes from round to round.
func (r *run) measure(ctx context.Context, w workload) error {
	found := result{workload: w, figures: map[string][]turn.Figures{}}
	for _, c := range r.Clients {
		if slices.Contains(w.clients, strings.TrimSuffix(c.Name, before)) {
			found.Clients = append(found.Clients, c)
		}
	}
	rounds := r.Rounds
	if w.Leases > 0 {
		rounds = min(rounds, 3) // their turns are longer
	}
	for round := range rounds {
		for i := range found.Clients {
			c := found.Clients[(i+round)%len(found.Clients)]
			f, err := r.take(ctx, w, c)
			if err != nil {
				return fmt.Errorf("%s, %s: %w", w.Name, c.Name, err)
			}
			fmt.Fprintf(os.Stderr, "%s %d/%d, %s: %.0f locks/s, p50 %.3g ms, %.2g %% failed\n",
				w.Name, round+1, rounds, c.Name, f["locks/s"], f["p50 ms"], f["failed %"])
			found.figures[c.Name] = append(found.figures[c.Name], f)
		}
	}
	r.results = append(r.results, found)
	return nil
}

// take is one turn of a client, in a process of its own on new servers.
func (r *run) take(ctx context.Context, w workload, c client) (turn.Figures, error) {
	on, err := c.start(ctx, r.dir, w)
	if err != nil {
		return nil, err
	}
	found, err := r.work(ctx, w, c, on)
	if err := errors.Join(err, on.Close()); err != nil {
		return nil, err
	}
	if found.FirstError != "" {
		fmt.Fprintf(os.Stderr, "%s: %s\n", c.Name, found.FirstError)
	}
	f := found.Figures
	if f["all locks"] > 0 {
		f["nodes µs"] = float64(on.ProcessorTime().Microseconds()) / f["all locks"]
	}
	return f, nil
}

// work runs the process of a turn, and is the other side of [turn.Work].
func (r *run) work(ctx context.Context, w workload, c client, on servers) (found turn.Result, err error) {
	worker, err := testbed.StartWorker("the worker", exec.Command(c.program), r.task(w, c, on))
	if err != nil {
		return found, err
	}
	kill := func() { testbed.KillWorkers([]*testbed.Worker{worker}) }
	defer kill()
	defer context.AfterFunc(ctx, kill)()
	receive := func(message any) error {
		if err := worker.Receive(message); err != nil {
			return cmp.Or(context.Cause(ctx), worker.Wait(), err)
		}
		return nil
	}
	if err := receive(new(string)); err != nil { // the warm-up is over
		return found, err
	}
	if w.hung {
		if err := hangLast(ctx, on); err != nil {
			return found, err
		}
	}
	_ = worker.Send("measure") // receive notices when it has ended
	err = receive(&found)
	return found, err
}

func (r *run) task(w workload, c client, on servers) turn.Task {
	t := w.Task
	t.Client = strings.TrimSuffix(c.Name, before)
	t.Addrs = on.Addrs()
	t.Warm = r.Turn / 3
	t.For = r.Turn
	if t.Leases > 0 {
		t.For = max(r.Turn, 5*time.Second) // long enough for one that is not extended to be lost
	}
	return t
}
