package main

import (
	"context"
	"log"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/delay"
)

// playLoad performs a run in which workers lock and unlock in a loop.
func playLoad(ctx context.Context, w workload, t *team) (benchrun.Figures, error) {
	processes, err := t.start(ctx, max(1, w.processes), t.task)
	if err != nil {
		return nil, err
	}
	if _, err := receive[string](ctx, processes); err != nil { // the warm-up is over
		return nil, err
	}
	if w.hung {
		if err := hangLast(ctx, t.on); err != nil {
			return nil, err
		}
	}
	results, err := ask[benchrun.Result](ctx, processes, "measure")
	if err != nil {
		return nil, err
	}
	all := sum(results)
	f := all.Figures()
	if all.Locks > 0 {
		fewest := all.Locks
		for _, one := range results {
			fewest = min(fewest, one.Locks)
		}
		f["smallest share %"] = 100 * float64(fewest) / float64(all.Locks)
		f["hold ms"] = benchrun.Milliseconds(all.Held) / float64(all.Locks)
		f["hand-over ms"] = benchrun.Milliseconds(all.Length-all.Held) / float64(all.Locks)
	}
	return f, nil
}

// sum combines the processes' results, and logs the first error that a call returned.
func sum(results []benchrun.Result) benchrun.Result {
	var all benchrun.Result
	for _, one := range results {
		all.Add(one)
	}
	if all.FirstError != "" {
		log.Print(all.FirstError)
	}
	return all
}

// playFar is like playLoad, but adds network latency. It measures the actual round-trip time
// afterwards.
func playFar(ctx context.Context, w workload, t *team) (benchrun.Figures, error) {
	var proxy *delay.Proxy
	t.task.Addrs = nil
	for _, addr := range t.on.Addrs() {
		var err error
		if proxy, err = delay.Start(addr, w.roundTrip); err != nil {
			return nil, err
		}
		defer proxy.Close()
		t.task.Addrs = append(t.task.Addrs, proxy.Addr())
	}
	f, err := playLoad(ctx, w, t)
	if err != nil {
		return nil, err
	}
	t.kill()
	roundTrip, err := proxy.RoundTrip()
	if err != nil {
		return nil, err
	}
	f["round trip ms"] = benchrun.Milliseconds(roundTrip)
	f["p50 trips"], f["p99 trips"] = f["p50 ms"]/f["round trip ms"], f["p99 ms"]/f["round trip ms"]
	f[twoRoundTrips] = f["p50 ms"] / benchrun.Milliseconds(2*roundTrip)
	return f, nil
}

// twoRoundTrips names a figure that is 1 if locking and unlocking add nothing to the network latency.
const twoRoundTrips = "p50 ÷ two round trips"
