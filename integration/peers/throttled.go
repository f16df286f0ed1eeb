package main

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file overloads servers that have a CPU limit.

// A throttled server runs for about throttleQuota in each throttlePeriod, as a container with a CPU limit does.
const (
	throttleQuota  = time.Millisecond
	throttlePeriod = 100 * time.Millisecond
	throttleStall  = 2 * time.Second // The limit begins with a stall, during which every process makes a call.
)

// throttled lets a fleet lock distinct keys as fast as it can, on servers that a tenth of it would saturate.
func throttled() workload {
	w := fleet("throttled", "Overload on servers with a CPU limit", 120)
	w.Hold, w.minLength = 50*time.Millisecond, 30*time.Second
	w.Leases, w.TTL = 20, redlock.DefaultTTL
	w.throttled = true
	w.clients = []string{"Fenced", "Plain", "redsync"}
	w.Columns = []string{"locks/s", "÷ redsync", "p50 ms", "p99 ms", "served", "failed %", "lost"}
	return w
}

// whileThrottled calls measure while the nodes have a CPU limit.
func whileThrottled(ctx context.Context, nodes []*testbed.Node, measure func() error) error {
	limited, lift := context.WithCancel(ctx)
	errs := make([]error, len(nodes))
	var all sync.WaitGroup
	for i, node := range nodes {
		all.Go(func() { errs[i] = throttle(limited, node) })
	}

	err := measure()
	lift()
	all.Wait()
	return errors.Join(append(errs, err)...)
}

// throttle stops and continues a server until ctx is done, and leaves it running.
func throttle(ctx context.Context, node *testbed.Node) error {
	uninterrupted := context.WithoutCancel(ctx)
	for stop := throttleStall; ctx.Err() == nil; stop = throttlePeriod - throttleQuota {
		if err := node.Pause(uninterrupted); err != nil {
			return err
		}
		timing.Sleep(ctx, stop)

		if err := node.Resume(uninterrupted); err != nil {
			return err
		}
		benchrun.SleepUntil(time.Now().Add(throttleQuota))
	}
	return nil
}
