package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"strconv"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/freeport"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// servers are the lock servers for one run. Each run starts new ones on loopback.
type servers interface {
	Addrs() []string
	// Close stops the servers. It is idempotent.
	Close() error
	// ProcessorTime returns the servers' total CPU time. Call it after Close.
	ProcessorTime() time.Duration
}

// startRedis starts Redis servers. If w.disk is set, they sync every write to disk before replying;
// otherwise they have no append-only file.
func startRedis(ctx context.Context, _ string, w workload) (servers, error) {
	spec := testbed.Spec{Kind: testbed.Process, Nodes: w.nodes}
	if !w.disk {
		spec.Args = []string{"--appendonly", "no"}
	}
	if w.replicated {
		return startGroup(ctx, spec)
	}
	return testbed.Start(ctx, spec)
}

// group is a master with two replicas. Clients connect directly to the master, as with a managed
// service.
type group struct {
	*testbed.Bed
	master string
}

func (g group) Addrs() []string { return []string{g.master} }

// startGroup starts a group and stores its Replicas setting, as redlock init does. This library then
// waits for a replica without Config.Replicas, which package benchrun cannot use because earlier
// revisions lack it.
func startGroup(ctx context.Context, spec testbed.Spec) (_ servers, err error) {
	spec.Layout, spec.Variants = testbed.Sentinel, []testbed.Variant{testbed.NoLogins} // like the other servers
	bed, err := testbed.Start(ctx, spec)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, bed.Close())
		}
	}()
	master, err := bed.Nodes()[0].Master(ctx)
	if err != nil {
		return nil, err
	}
	route := bed.Route()
	route.Addrs = []string{master}
	locker, err := route.Dial(nil, redlock.Config{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return nil, err
	}
	defer locker.Close()
	return group{bed, master}, testbed.Patiently(ctx, locker.SkipRestartWait)
}

// startOneRedis starts a single Redis server, regardless of the workload's number of nodes.
func startOneRedis(ctx context.Context, dir string, w workload) (servers, error) {
	w.nodes = 1
	return startRedis(ctx, dir, w)
}

// hangLast pauses the last Redis server, so that it stops responding.
func hangLast(ctx context.Context, on servers) error {
	nodes := on.(*testbed.Bed).Nodes()
	return nodes[len(nodes)-1].Pause(ctx)
}

// programs are the server processes of a database other than Redis.
type programs struct {
	addrs     []string
	processes []*exec.Cmd
	stop      os.Signal // the signal that stops a server
	dir       string    // removed by Close, unless empty
}

// start starts the processes, and waits until all addresses accept connections. It cleans up if it
// fails.
func (p *programs) start(ctx context.Context) (err error) {
	defer func() {
		if err != nil {
			err = errors.Join(err, p.Close())
		}
	}()
	for _, server := range p.processes {
		if err := server.Start(); err != nil {
			return err
		}
	}
	return benchrun.Retry(ctx, func(context.Context) error {
		for _, addr := range p.addrs {
			conn, err := net.Dial("tcp", addr)
			if err != nil {
				return err
			}
			_ = conn.Close()
		}
		return nil
	})
}

func (p *programs) Addrs() []string { return p.addrs }

func (p *programs) Close() error {
	for _, server := range p.processes {
		if server.Process != nil {
			_ = server.Process.Signal(p.stop) // fails if it has already exited
			_ = server.Wait()
		}
	}
	return os.RemoveAll(p.dir)
}

func (p *programs) ProcessorTime() (cpu time.Duration) {
	for _, server := range p.processes {
		cpu += server.ProcessState.UserTime() + server.ProcessState.SystemTime()
	}
	return cpu
}

// freePorts returns count unused ports.
func freePorts(count int) ([]string, error) {
	var ports []string
	for range count {
		port, err := freeport.Take()
		if err != nil {
			return nil, err
		}
		ports = append(ports, strconv.Itoa(port))
	}
	return ports, nil
}
