package main

import (
	"context"
	"log"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
	"github.com/quorumlock/quorumlock/internal/lab/delay"
)

// playLoad is a turn in which workers lock and unlock in a loop.
func playLoad(ctx context.Context, w workload, t *team) (turn.Figures, error) {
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
	results, err := ask[turn.Result](ctx, processes, "measure")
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
		f["hold ms"] = turn.Milliseconds(all.Held) / float64(all.Locks)
		f["hand-over ms"] = turn.Milliseconds(all.Length-all.Held) / float64(all.Locks)
	}
	return f, nil
}

// sum adds the results of processes, and logs the first error of their calls.
func sum(results []turn.Result) turn.Result {
	var all turn.Result
	for _, one := range results {
		all.Add(one)
	}
	if all.FirstError != "" {
		log.Print(all.FirstError)
	}
	return all
}

// playFar is playLoad with the servers at a distance. It measures the round trip afterwards.
func playFar(ctx context.Context, w workload, t *team) (turn.Figures, error) {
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
	f["round trip ms"] = turn.Milliseconds(roundTrip)
	f[twoRoundTrips] = f["p50 ms"] / turn.Milliseconds(2*roundTrip)
	return f, nil
}

// twoRoundTrips names a figure that is 1 if lock and unlock take no time but that of the network.
const twoRoundTrips = "p50 ÷ two round trips"
