package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
)

// before ends the name of a client in another version of this library.
const before = " before"

const (
	turnTimeout  = 3 * time.Minute // what a turn may take beside its load
	mostFailures = 2               // after so many, a client has no more turns in the workload
)

// run is everything that was measured.
type run struct {
	Rounds     int           // how often each client has its turn
	Turn       time.Duration // how long that is measured
	Clients    []client
	longRounds int    // if positive, replaces the number of rounds of every workload
	dir        string // of its temporary files
	profiles   string // the directory for CPU profiles; "": none
	results    []result
}

// measure has all clients do a workload, in rounds. The order changes from round to round. A turn
// that fails is noted in the result, and the others go on. The error is that of ctx.
func (r *run) measure(ctx context.Context, w workload) (result, error) {
	began := time.Now()
	found := result{workload: w, measured: measured{
		Rounds:  cmp.Or(r.longRounds, min(r.Rounds, cmp.Or(w.mostRounds, r.Rounds))),
		Length:  max(r.Turn, w.leastTurn),
		Rough:   r.Rounds < defaultRounds || r.Turn < defaultTurn,
		Day:     began.Format(time.DateOnly),
		Machine: machine(),
		Figures: map[string][]turn.Figures{},
	}}
	if w.disk {
		found.Disk = diskTime()
	}
	for _, c := range r.Clients {
		if slices.Contains(w.clients, strings.TrimSuffix(c.Name, before)) {
			found.Clients = append(found.Clients, c)
			found.Figures[c.Name] = make([]turn.Figures, found.Rounds)
		}
	}
	failures := map[string]int{}
	for round := range found.Rounds {
		for i := range found.Clients {
			c := found.Clients[(i+round)%len(found.Clients)]
			if failures[c.Name] == mostFailures {
				continue
			}
			name := fmt.Sprintf("%s %d/%d, %s", w.Name, round+1, found.Rounds, c.Name)
			f, err := r.take(ctx, w, c, round)
			if ctx.Err() != nil {
				return found, context.Cause(ctx)
			}
			found.Figures[c.Name][round] = f
			if err != nil {
				failures[c.Name]++
				failure := name + ": " + strings.ReplaceAll(err.Error(), "\n", "; ")
				found.Failures = append(found.Failures, failure)
				log.Print(failure)
				continue
			}
			log.Printf("%s: %s", name, w.progress(f))
		}
	}
	found.Took = time.Since(began)
	log.Printf("%s took %v", w.Name, found.Took.Round(time.Second/10))
	return found, nil
}

// take is one turn of a client, in processes of its own on new servers. With an error, it returns
// the figures that were measured until then.
func (r *run) take(ctx context.Context, w workload, c client, round int) (turn.Figures, error) {
	on, err := c.start(ctx, r.dir, w)
	if err != nil {
		return nil, err
	}
	task := r.task(w, c, round)
	task.Addrs = on.Addrs()
	ctx, cancel := context.WithTimeoutCause(ctx, turnTimeout+task.Warm+task.For, errors.New("the run timed out"))
	defer cancel()
	t := &team{program: c.program, task: task, on: on}
	f, err := w.play(ctx, w, t)
	t.kill()
	if err := errors.Join(err, on.Close()); err != nil {
		return f, err
	}
	if f["all locks"] > 0 {
		f["nodes µs"] = float64(on.ProcessorTime().Microseconds()) / f["all locks"]
	}
	return f, nil
}

func (r *run) task(w workload, c client, round int) turn.Task {
	t := w.Task
	t.Client = strings.TrimSuffix(c.Name, before)
	t.Warm = r.Turn / 3
	t.For = max(r.Turn, w.leastTurn)
	if r.profiles != "" && c.Ours {
		name := fmt.Sprintf("%s-%s-round%d", w.Name, strings.ReplaceAll(c.Name, " ", "-"), round+1)
		t.Profile = filepath.Join(r.profiles, name)
	}
	return t
}
