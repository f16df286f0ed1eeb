package main

import (
	"context"
	"math"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
	"github.com/quorumlock/quorumlock/internal/lab/delay"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file measures what a process pays for its first lock, and what it sends afterward while it is idle.

// firstLock measures a new process's lock and unlock on three distant nodes.
func firstLock(name, title string) workload {
	return workload{
		Name:      name,
		Title:     title,
		family:    "first",
		Task:      benchrun.Task{Kind: benchrun.First},
		play:      playFirst,
		clients:   []string{"Fenced", "Plain", "redsync", benchrun.QuietRedsync},
		Columns:   []string{"first trips", "first ms", "first KB"},
		nodes:     3,
		roundTrip: 50 * time.Millisecond,
	}
}

func (w workload) withTLS() workload {
	w.tls = true
	return w
}

// idle is like firstLock, but then watches the process for the given time.
func idle(length time.Duration) workload {
	w := firstLock("idle", "An idle process, with TLS").withTLS()
	w.idleFor = length
	w.Columns = []string{"idle KB"}
	return w
}

func playFirst(ctx context.Context, w workload, t *team) (f benchrun.Figures, err error) {
	addrs := t.on.Addrs()
	if w.tls {
		addrs, t.task.CA, err = enableTLS(ctx, t.on.(*testbed.Bed), 2048)
		if err != nil {
			return nil, err
		}
	}

	var proxies []*delay.Proxy
	t.task.Addrs = nil
	for _, addr := range addrs {
		server := strings.TrimPrefix(addr, "rediss://")
		proxy, err := delay.StartUncalibrated(server, w.roundTrip)
		if err != nil {
			return nil, err
		}
		defer proxy.Close()
		proxies = append(proxies, proxy)
		t.task.Addrs = append(t.task.Addrs, strings.Replace(addr, server, proxy.Addr(), 1))
	}

	// kilobytesAfter waits, and returns what has been sent to all nodes since its last call.
	kilobytesAfter := func(wait time.Duration) (sent float64) {
		timing.Sleep(ctx, wait)
		for _, proxy := range proxies {
			sent += float64(proxy.TakeSent()) / 1000
		}
		return sent
	}
	settling := 4 * w.roundTrip // for the node that a majority has left behind

	processes, err := t.start(ctx, 1, t.task)
	if err != nil {
		return nil, err
	}
	if _, err := receive[string](ctx, processes); err != nil {
		return nil, err
	}
	kilobytesAfter(settling)

	took, err := ask[time.Duration](ctx, processes, "measure")
	if err != nil {
		return nil, err
	}
	f = benchrun.Figures{
		"first ms":    benchrun.Milliseconds(took[0] + w.roundTrip), // The proxies don't delay TCP's handshake.
		"first trips": math.Floor(float64(took[0])/float64(w.roundTrip)) + 1,
		"first KB":    kilobytesAfter(settling),
	}
	if w.idleFor > 0 {
		f["idle KB"] = kilobytesAfter(w.idleFor) / w.idleFor.Minutes()
	}
	return f, ctx.Err()
}
