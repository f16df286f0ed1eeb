package chaos

import (
	"context"
	"fmt"
	"os/exec"
	"slices"

	"github.com/quorumlock/quorumlock/internal/testbed"
)

// This file is how a run starts its worker processes, and records what they send.

// task is what all workers have in common.
func (r *run) task() task {
	route := r.nodes.Route()
	route.Addrs = r.addrs
	return task{Start: r.shared, Route: route, TTL: r.TTL, MaxTTL: r.MaxTTL, Deployment: r.Deployment, Plain: r.Plain,
		Prefix: r.prefix, Seed: r.Seed}
}

// startWorkers returns when all workers are ready.
func (r *run) startWorkers(ctx context.Context, storage string) (err error) {
	client, tasks := 1, []task{}
	for i, clients := range r.Preset.Processes {
		t := r.task()
		t.Process, t.FirstClient, t.Storage = i+1, client, storage
		t.Slowed = slices.ContainsFunc(r.Faults, func(f testbed.Fault) bool { return f.Kind == testbed.Slow && f.Target == "client" })
		t.Clients = slices.DeleteFunc(slices.Clone(clients), func(name string) bool {
			return r.Plain && actions[name].fenced || actions[name].since > r.version(i)
		})
		client += len(t.Clients)
		tasks = append(tasks, t)
	}
	r.workers, err = testbed.StartWorkers(ctx, tasks, func(i int) *exec.Cmd {
		if r.isOther(i) {
			return r.Other()
		}
		return r.Worker()
	}, func(i int, w *testbed.Worker) {
		r.working.Go(func() { r.listen(w, i+1) })
	})
	return err
}

// isOther reports whether worker i, from 0, is of the other revision.
func (r *run) isOther(i int) bool { return r.Other != nil && i%2 == 1 }

// version returns what worker i, from 0, can do.
func (r *run) version(i int) version {
	switch {
	case !r.isOther(i):
		return thisVersion
	case r.OtherFollows:
		return secondVersion
	}
	return firstVersion
}

func processName(number int) string { return fmt.Sprintf("process %d", number) }

// listen records what a process sends, until it has ended. If a fault has killed it, its clients
// held their leases until then.
func (r *run) listen(w *testbed.Worker, process int) {
	for m := (message{}); w.Receive(&m) == nil; m = (message{}) {
		r.take(m)
	}
	err := w.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.history.Troubles = append(r.history.Troubles, err.Error())
		r.keysLeft = true // it cannot have said so
	}
	for _, a := range r.holding {
		if a.Process == process {
			a.Ended = r.now()
			r.history.Add(a)
			delete(r.holding, a.Client)
		}
	}
}

// take records what a worker has sent, or a stall of this process.
func (r *run) take(m message) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.keysLeft = r.keysLeft || m.Left
	if m.Stall != nil {
		r.history.Stalls = append(r.history.Stalls, *m.Stall)
	}
	if m.Attempt == nil {
		return
	}
	a := *m.Attempt
	if a.Error == "" && a.Ended == 0 {
		before := r.holding[a.Client]
		if r.holding[a.Client] = a; before.Owner == a.Owner { // it was extended
			return
		}
	} else {
		delete(r.holding, a.Client)
		r.recent = append(r.recent, a)
		r.history.Add(a)
	}
	r.Notify(Event{At: r.now(), Attempt: &a})
}
