package main

import (
	"context"
	"errors"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/failover"
	"github.com/quorumlock/quorumlock/redlock"
)

// plannedFailover returns a workload in which an operator replaces the master under a light load: 20
// locks per second, plus long-lived leases. length must exceed the duration of the longest call.
func plannedFailover(name, title string, length time.Duration, failOver func(context.Context, group) error) workload {
	return workload{
		Name:   name,
		Title:  title,
		family: "failover",
		Task:   benchrun.Task{Workers: 4, Pause: 200 * time.Millisecond, Leases: 100, TTL: redlock.DefaultTTL},
		play: func(ctx context.Context, _ workload, t *team) (benchrun.Figures, error) {
			return playFailover(ctx, t, failOver)
		},
		clients:    []string{"Fenced", "redsync"},
		Columns:    []string{"max ms", "failed %", "lost"},
		replicated: true,
		minLength:  length,
	}
}

// byCommand fails over as redlock failover does, which also benefits programs that use redsync.
func byCommand(ctx context.Context, g group) error {
	sentinels, _ := access.GroupAt(g.AdminAddrs()[0])
	_, err := failover.Run(ctx, failover.Config{Group: sentinels})
	return err
}

func bySentinel(ctx context.Context, g group) error {
	sentinels, _ := access.GroupAt(g.AdminAddrs()[0])
	return g.Sentinels()[0].Command(ctx, "SENTINEL", "FAILOVER", sentinels.Name).Err()
}

// playFailover performs a run in which the client finds the master through Sentinel, and the master is
// replaced after one second of load.
func playFailover(ctx context.Context, t *team, failOver func(context.Context, group) error) (benchrun.Figures, error) {
	g := t.on.(group)
	t.task.Addrs = g.Bed.Addrs()
	processes, err := t.start(ctx, 1, t.task)
	if err != nil {
		return nil, err
	}
	if _, err := receive[string](ctx, processes); err != nil { // the warm-up is over
		return nil, err
	}
	failedOver := make(chan error, 1)
	time.AfterFunc(time.Second, func() { failedOver <- failOver(ctx, g) })
	results, err := ask[benchrun.Result](ctx, processes, "measure")
	if err := errors.Join(err, <-failedOver); err != nil {
		return nil, err
	}
	return sum(results).Figures(), nil
}
