package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// freeKeyReader compares RLock with Lock on uncontended keys.
func freeKeyReader() workload {
	w := distinct("readerfree", "1 worker, free keys", 1).in("readers")
	w.clients = []string{"RLock", "Fenced"}
	w.Columns = withLoadColumns("p50 ms ÷ Fenced")
	return w
}

// holdingReaders compares RLock with Lock when all workers contend for one key.
func holdingReaders() workload {
	w := distinct("readers64", "64 workers in 4 processes, one key, held for 5 ms", 16).in("readers")
	w.OneKey = true
	w.Hold = 5 * time.Millisecond
	w.clients = []string{"RLock", "Fenced"}
	w.Columns = withLoadColumns("÷ Fenced")
	w.processes = 4
	return w
}

// writerAmongReaders adds a writer to holdingReaders.
func writerAmongReaders() workload {
	w := holdingReaders()
	w.Name = "writer"
	w.Title = "64 readers in 4 processes, and a writer in a fifth"
	w.play = playWriter
	w.clients = []string{"RLock"}
	w.Columns = []string{"wait ÷ hold", "writer's longest wait ms", "readers' longest hold ms", "writer's locks/s", "readers' locks/s", "failed %"}
	return w
}

// writerPause is long enough for all readers to reacquire the key before the writer's next attempt.
const writerPause = 30 * time.Millisecond

// playWriter performs a run in which one writer repeatedly locks a key that is in constant use by
// readers.
func playWriter(ctx context.Context, w workload, t *team) (benchrun.Figures, error) {
	readers, err := t.start(ctx, w.processes, t.task)
	if err != nil {
		return nil, err
	}
	task := t.task
	task.Client = "Fenced"
	task.Workers = 1
	task.Pause = writerPause
	writer, err := t.start(ctx, 1, task)
	if err != nil {
		return nil, err
	}
	processes := slices.Concat(writer, readers)
	if _, err := receive[string](ctx, processes); err != nil { // the warm-up is over
		return nil, err
	}
	results, err := ask[benchrun.Result](ctx, processes, "measure")
	if err != nil {
		return nil, err
	}
	written := results[0]
	read := sum(results[1:])
	f := benchrun.Figures{
		"writer's longest wait ms": benchrun.Milliseconds(written.LongestWait),
		"readers' longest hold ms": benchrun.Milliseconds(read.LongestHold),
		"writer's locks/s":         written.Figures()["locks/s"],
		"readers' locks/s":         read.Figures()["locks/s"],
		"failed %":                 sum(results).Figures()["failed %"],
	}
	if read.LongestHold > 0 {
		f["wait ÷ hold"] = float64(written.LongestWait) / float64(read.LongestHold)
	}
	return f, nil
}

// crowd compares the cost of a read lock on a key with 10,000 readers and on a key with 1,000.
func crowd(name, title string, atOnce bool) workload {
	w := distinct(name, title, 100).in("readers")
	w.Kind = benchrun.Crowd
	w.play = func(ctx context.Context, w workload, t *team) (benchrun.Figures, error) {
		return playCrowd(ctx, w, t, atOnce)
	}
	w.clients = []string{"RLock"}
	w.Columns = []string{
		"lock, many ÷ few", "lock µs, few", "lock µs, many",
		"unlock, many ÷ few", "unlock µs, few", "unlock µs, many",
		"lost",
	}
	w.processes = 10
	return w
}

// playCrowd performs a run in which each process takes w.Workers read locks, and then ten times as
// many.
func playCrowd(ctx context.Context, w workload, t *team, atOnce bool) (benchrun.Figures, error) {
	processes, err := t.start(ctx, w.processes, t.task)
	if err != nil {
		return nil, err
	}
	if _, err := receive[string](ctx, processes); err != nil {
		return nil, err
	}
	f := benchrun.Figures{}
	for _, g := range []benchrun.Gathering{
		{Key: "warm", Readers: w.Workers, AtOnce: atOnce},
		{Key: "few", Readers: w.Workers, AtOnce: atOnce},
		{Key: "many", Readers: 10 * w.Workers, AtOnce: atOnce},
	} {
		if err := gather(ctx, processes, g, f); err != nil {
			return f, fmt.Errorf("%s: %w", g.Key, err)
		}
	}
	f["lock, many ÷ few"] = f["lock µs, many"] / f["lock µs, few"]
	f["unlock, many ÷ few"] = f["unlock µs, many"] / f["unlock µs, few"]
	return f, nil
}

// gather tells all processes to acquire their read locks, and to release them once all are held. It
// records the average time per lock and per unlock in f, labeled with the key.
func gather(ctx context.Context, processes []*testbed.Worker, g benchrun.Gathering, f benchrun.Figures) error {
	forEach := func(since time.Time) float64 {
		return float64(time.Since(since).Microseconds()) / float64(g.Readers*len(processes))
	}
	began := time.Now()
	if _, err := ask[string](ctx, processes, g); err != nil {
		return err
	}
	f["lock µs, "+g.Key] = forEach(began)
	began = time.Now()
	lost, err := ask[float64](ctx, processes, "unlock")
	if err != nil {
		return err
	}
	f["unlock µs, "+g.Key] = forEach(began)
	for _, leases := range lost {
		f["lost"] += leases
	}
	return nil
}
