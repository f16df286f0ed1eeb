package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// spread returns a workload in which three processes share keys. If withChanges is set, a fourth
// process joins and leaves.
func spread(keys int, withChanges bool) workload {
	return workload{
		Name:   fmt.Sprint("spread", keys),
		Title:  report.Grouped(keys) + " keys",
		family: "spread",
		Task:   benchrun.Task{Kind: benchrun.Member, Keys: keys},
		play: func(ctx context.Context, w workload, t *team) (benchrun.Figures, error) {
			return playSpread(ctx, w, t, withChanges)
		},
		clients: []string{"Fenced"},
		Columns: []string{
			"start s", "start: process s", "start: node s",
			"idle: process %", "idle: node %", "process MB", "node MB", "idle: begun",
			"join s", "join: moved ÷ share", "join: gap s", "end s", "end: gap s", "kill s", "kill: gap s",
			"two owners",
		},
		nodes:     3,
		processes: 3,
	}
}

const (
	pollEvery     = 100 * time.Millisecond
	settleTimeout = time.Minute
	megabyte      = 1 << 20
)

// sharing is the state of a run in which processes share keys with Spread.
type sharing struct {
	*team
	ttl     time.Duration
	stage   string
	owners  owners
	members []int             // the processes that should own keys
	leaving int               // the process that was told to leave, or -1
	alive   []int             // the members, plus the process that is leaving
	reports []benchrun.Report // the latest report from each process
	figures benchrun.Figures
}

// playSpread runs the stages in order. Each stage starts once the keys have settled.
func playSpread(ctx context.Context, w workload, t *team, withChanges bool) (benchrun.Figures, error) {
	s := &sharing{
		team:    t,
		ttl:     cmp.Or(w.TTL, redlock.DefaultTTL),
		owners:  owners{keys: w.Keys},
		leaving: -1,
		figures: benchrun.Figures{},
	}
	type stage struct {
		name string
		play func(context.Context) error
	}
	stages := []stage{
		{"start", func(ctx context.Context) error { return s.begin(ctx, w.processes) }},
		{"idle", s.idle},
	}
	if withChanges {
		stages = append(stages, stage{"join", s.join}, stage{"end", s.end}, stage{"rejoin", s.join}, stage{"kill", s.crash})
	}
	stages = append(stages, stage{"over", s.poll}) // flushes the last profile
	var err error
	for _, next := range stages {
		s.stage = next.name
		if err = next.play(ctx); err != nil {
			err = fmt.Errorf("%s: %w", s.stage, err)
			break
		}
	}
	if len(s.owners.events) > 0 {
		s.figures["two owners"] = float64(s.owners.since(0).twice)
	}
	return s.figures, err
}

// begin starts the initial processes, which call Spread simultaneously.
func (s *sharing) begin(ctx context.Context, processes int) error {
	if err := s.addMembers(ctx, processes); err != nil {
		return err
	}
	if _, err := s.settle(ctx, benchrun.Now()); err != nil {
		return err
	}
	used, err := s.usage(ctx)
	if err != nil {
		return err
	}
	s.figures["start: process s"] = used.process.Seconds()
	s.figures["start: node s"] = used.node.Seconds()
	return nil
}

// idle measures the cost of holding the keys for one TTL. It does not poll the processes in the
// meantime.
func (s *sharing) idle(ctx context.Context) error {
	first, err := s.usage(ctx)
	if err != nil {
		return err
	}
	if !timing.Sleep(ctx, s.ttl) {
		return ctx.Err()
	}
	last, err := s.usage(ctx)
	if err != nil {
		return err
	}
	length := float64(last.at - first.at)
	s.figures["idle: process %"] = 100 * float64(last.process-first.process) / length
	s.figures["idle: node %"] = 100 * float64(last.node-first.node) / length
	s.figures["idle: begun"] = float64(s.owners.since(first.at).begun)
	s.figures["process MB"] = last.processBytes / megabyte
	s.figures["node MB"] = last.nodeBytes / megabyte
	return nil
}

// join adds a process.
func (s *sharing) join(ctx context.Context) error {
	if err := s.addMembers(ctx, 1); err != nil {
		return err
	}
	changed, err := s.settle(ctx, benchrun.Now())
	if err != nil {
		return err
	}
	share := float64(s.owners.keys) / float64(len(s.members))
	s.figures[s.stage+": moved ÷ share"] = float64(changed.begun) / share
	return nil
}

// end makes the newest member leave gracefully.
func (s *sharing) end(ctx context.Context) error {
	s.leaving = s.removeMember()
	if _, err := s.settle(ctx, benchrun.Now()); err != nil {
		return err
	}
	testbed.KillWorkers(s.started[s.leaving : s.leaving+1])
	s.leaving = -1
	s.alive = slices.Clone(s.members)
	return nil
}

// crash kills the newest member.
func (s *sharing) crash(ctx context.Context) error {
	if err := s.poll(ctx); err != nil {
		return err
	}
	process := s.removeMember()
	s.alive = slices.Clone(s.members)
	killed := benchrun.Now()
	testbed.KillWorkers(s.started[process : process+1])
	s.owners.kill(process, killed)
	_, err := s.settle(ctx, killed)
	return err
}

// addMembers starts count processes. They call Spread on the next poll.
func (s *sharing) addMembers(ctx context.Context, count int) error {
	processes, err := s.start(ctx, count, s.task)
	if err != nil {
		return err
	}
	for range processes {
		s.members = append(s.members, len(s.reports))
		s.reports = append(s.reports, benchrun.Report{})
		s.owners.join()
	}
	s.alive = slices.Clone(s.members)
	_, err = receive[string](ctx, processes)
	return err
}

// removeMember removes the newest member from s.members and returns it.
func (s *sharing) removeMember() (process int) {
	last := len(s.members) - 1
	process = s.members[last]
	s.members = s.members[:last]
	return process
}

// settle waits until the shares are even, and no function has started or returned for longer than it
// takes the members to exchange heartbeats. It records the stage's duration and its longest gap.
func (s *sharing) settle(ctx context.Context, from time.Duration) (changes, error) {
	quiet := s.ttl * 15 / 100
	for {
		asked := benchrun.Now()
		if err := s.poll(ctx); err != nil {
			return changes{}, err
		}
		hasLeft := s.leaving < 0 || s.reports[s.leaving].Left
		if asked-s.owners.last > quiet && hasLeft && s.owners.even(s.members) {
			break
		}
		if asked-from > settleTimeout {
			return changes{}, fmt.Errorf("not settled after %v: %d functions have begun, and the processes have %v keys",
				settleTimeout, s.owners.since(from).begun, s.owners.shares())
		}
		if !timing.Sleep(ctx, pollEvery) {
			return changes{}, ctx.Err()
		}
	}
	changed := s.owners.since(from)
	s.figures[s.stage+" s"] = (s.owners.last - from).Seconds()
	s.figures[s.stage+": gap s"] = changed.longestGap.Seconds()
	return changed, nil
}

// poll collects a report from each live process.
func (s *sharing) poll(ctx context.Context) error {
	var processes []*testbed.Worker
	for _, process := range s.alive {
		processes = append(processes, s.started[process])
		// If the process has exited, receive reports it.
		_ = s.started[process].Send(benchrun.Order{Stage: s.stage, Leave: process == s.leaving})
	}
	reports, err := receive[benchrun.Report](ctx, processes)
	if err != nil {
		return err
	}
	for i, process := range s.alive {
		s.reports[process] = reports[i]
		s.owners.add(process, reports[i].Events)
	}
	return nil
}

// used holds the cumulative CPU time and the memory usage, averaged over the members and over the
// nodes.
type used struct {
	at                      time.Duration
	process, node           time.Duration
	processBytes, nodeBytes float64
}

// usage returns the resource usage of the members and the nodes.
func (s *sharing) usage(ctx context.Context) (used, error) {
	if err := s.poll(ctx); err != nil {
		return used{}, err
	}
	u := used{at: benchrun.Now()}
	for _, process := range s.members {
		u.process += s.reports[process].CPU / time.Duration(len(s.members))
		u.processBytes += float64(s.reports[process].Memory) / float64(len(s.members))
	}
	nodes := s.task.Addrs
	for _, addr := range nodes {
		cpu, memory, err := nodeUsage(ctx, addr)
		if err != nil {
			return used{}, err
		}
		u.node += cpu / time.Duration(len(nodes))
		u.nodeBytes += memory / float64(len(nodes))
	}
	return u, nil
}

// nodeUsage returns a Redis server's CPU time and its allocated memory in bytes.
func nodeUsage(ctx context.Context, addr string) (cpu time.Duration, memory float64, err error) {
	node := redis.NewClient(&redis.Options{Addr: addr})
	defer node.Close()
	info := node.InfoMap(ctx)
	if err := info.Err(); err != nil {
		return 0, 0, err
	}
	user, err1 := time.ParseDuration(info.Item("CPU", "used_cpu_user") + "s")
	system, err2 := time.ParseDuration(info.Item("CPU", "used_cpu_sys") + "s")
	memory, err3 := strconv.ParseFloat(info.Item("Memory", "used_memory"), 64)
	return user + system, memory, errors.Join(err1, err2, err3)
}
