package main

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// team holds the worker processes and the servers of one run. Each process runs [benchrun.Work].
type team struct {
	program string
	task    benchrun.Task // the default task for each process
	on      servers
	started []*testbed.Worker
}

// start starts count processes with the same task. They are killed when ctx is done.
func (t *team) start(ctx context.Context, count int, task benchrun.Task) ([]*testbed.Worker, error) {
	var all []*testbed.Worker
	for range count {
		name := fmt.Sprint("process", len(t.started)+1)
		own := task
		if own.Profile != "" {
			own.Profile += "-" + name
		}
		process, err := testbed.StartWorker(name, exec.Command(t.program), own)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { _ = process.Kill() })
		t.started = append(t.started, process)
		all = append(all, process)
	}
	return all, nil
}

// kill kills all processes and waits for them to exit.
func (t *team) kill() { testbed.KillWorkers(t.started) }

// ask sends a message to all processes, and returns their replies.
func ask[T any](ctx context.Context, processes []*testbed.Worker, message any) ([]T, error) {
	for _, process := range processes {
		_ = process.Send(message) // if it has exited, receive reports it
	}
	return receive[T](ctx, processes)
}

// receive returns the next message of each process.
func receive[T any](ctx context.Context, processes []*testbed.Worker) ([]T, error) {
	messages := make([]T, len(processes))
	for i, process := range processes {
		if err := process.Receive(&messages[i]); err != nil {
			return nil, cmp.Or(context.Cause(ctx), process.Wait(), err)
		}
	}
	return messages, nil
}
