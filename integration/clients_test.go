package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// clients holds the processes that keep locking at a site while its nodes are being operated on.
type clients struct {
	processes [2]*process
	idle      *redlock.Locker // locks when it starts, and then only for wantIdleLock; nil unless hasIdle is set
	hasIdle   bool
	history   history.History
	leases    sync.Map // the latest lease on each key
	left      int      // number of attempts by leaveKeys
	ticket    string   // the key of the last ticket
	hadPlain  bool     // some leases in the history have no fencing token

	// truce is write-locked to pause all attempts on the keys in kept. An attempt briefly takes the key
	// on a node that is missing it, and doctor copies a lock only if the key is free.
	truce sync.RWMutex

	mu   sync.Mutex // guards kept
	kept []string   // long-lived keys that no client may acquire
}

// process is a locker and the goroutines that use it.
type process struct {
	site    *site
	number  int
	locker  *redlock.Locker
	stop    context.CancelFunc
	callers sync.WaitGroup

	locked atomic.Int64          // start time of the last call that acquired a lease
	failed atomic.Pointer[error] // the last error from a call that failed
}

func (s *site) now() time.Duration { return time.Since(s.began) }

// restartClients restarts the processes one by one, with the site's current addresses and settings.
func (s *site) restartClients() {
	s.t.Helper()
	if s.config.Mode == redlock.Plain {
		s.clients.hadPlain = true
	}

	for i, old := range s.clients.processes {
		old.end()
		ctx, stop := context.WithCancel(s.t.Context())
		p := &process{site: s, number: i + 1, locker: dial(s.t, s.urls(), s.config), stop: stop}
		p.callers.Go(func() { p.contend(ctx, "orders/short", 30*time.Millisecond) })
		p.callers.Go(func() { p.contend(ctx, "orders/long", 2*shortTTL) })
		p.callers.Go(func() { p.probeKeptKeys(ctx) })
		s.clients.processes[i] = p
		p.wantLock()
	}

	if s.clients.hasIdle {
		s.stopIdleClient()
		s.clients.idle = dial(s.t, s.urls(), s.config)
		s.wantIdleLock()
	}
}

func (s *site) stopClients() {
	for _, p := range s.clients.processes {
		p.end()
	}
	s.stopIdleClient()
}

func (s *site) stopIdleClient() {
	if s.clients.idle != nil {
		_ = s.clients.idle.Close() // may report nodes that are down
	}
}

// wantIdleLock checks that a single call of the idle client gets a lock.
func (s *site) wantIdleLock() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	lease, err := s.clients.idle.Lock(ctx, "orders/idle")
	if err != nil {
		s.t.Fatalf("the idle client: %v", err)
	}
	_ = lease.Unlock(ctx) // A short lease may be lost on a busy machine.
}

// wantNewcomerLock checks that a process that starts now, with the clients' credentials, gets a lock.
func (s *site) wantNewcomerLock() {
	s.t.Helper()
	s.exits(0, asLocks+"redlock run --wait 1m orders/newcomer -- true")
}

func (p *process) end() {
	if p != nil {
		p.stop()
		p.callers.Wait()
		_ = p.locker.Close() // may report nodes that are down
	}
}

// contend repeatedly locks a key, and records each attempt in the history.
func (p *process) contend(ctx context.Context, key string, hold time.Duration) {
	s := p.site
	for timing.Sleep(ctx, 100*time.Millisecond) {
		a := history.Attempt{Client: p.number, Process: p.number, Keys: []string{key}, Wait: true, Called: s.now()}
		waiting, cancel := context.WithTimeout(ctx, 10*time.Second) // a timeout makes the error explain the wait
		lease, err := p.locker.Lock(waiting, key)
		cancel()
		if !a.Return(s.now(), lease, err) {
			p.failed.Store(&err)
			continue
		}
		p.locked.Store(max(p.locked.Load(), int64(a.Called)))
		s.checkHandoff(key, lease)
		// Count the lease only until it was last seen to be valid. A lost lease is released before this
		// goroutine runs again, so any later time may overlap the next lease.
		for now := s.now(); lease.Left() > 0; now = s.now() {
			a.Trust(now, lease)
			a.Ended = now
			if now > a.Returned+hold || ctx.Err() != nil {
				break
			}
			time.Sleep(30 * time.Millisecond)
		}
		s.clients.history.Add(a)
		if err := lease.Unlock(context.WithoutCancel(ctx)); errors.Is(err, redlock.ErrLost) {
			s.logf("process %d has lost %s", p.number, key)
		}
	}
}

// checkHandoff checks that the previous lease on a key is over by the time the next one is acquired. The
// history check would miss an overlap shorter than the interval at which leases are polled.
func (s *site) checkHandoff(key string, next *redlock.Lease) {
	last, found := s.clients.leases.Swap(key, next)
	if found && last.(*redlock.Lease).Left() > 0 && next.Left() > 0 {
		s.t.Errorf("%v: %s has two holders", s.now(), key)
	}
}

// probeKeptKeys keeps trying to lock the long-lived keys, and fails the test if it succeeds.
func (p *process) probeKeptKeys(ctx context.Context) {
	s := p.site
	for timing.Sleep(ctx, 500*time.Millisecond) {
		for _, key := range s.keptKeys() {
			if !s.clients.truce.TryRLock() { // Waiting would deadlock a test that stops this process during the truce.
				break
			}
			lease, err := p.locker.TryLock(ctx, key)
			s.clients.truce.RUnlock()
			if err != nil {
				continue
			}
			_ = lease.Unlock(ctx)
			if slices.Contains(s.keptKeys(), key) {
				s.t.Errorf("%v: process %d got %s", s.now(), p.number, key)
				return
			}
		}
	}
}

// wantLocks waits until each process has acquired another lock.
func (s *site) wantLocks() {
	s.t.Helper()
	for _, p := range s.clients.processes {
		p.wantLock()
	}
}

func (p *process) wantLock() {
	p.site.t.Helper()
	since := p.site.now()
	p.site.await(fmt.Sprint("a lock of process ", p.number), func() error {
		if time.Duration(p.locked.Load()) > since {
			return nil
		}
		if err := p.failed.Load(); err != nil {
			return *err
		}
		return errors.New("no call has ended")
	})
}

// leaveKeys leaves a ticket and a finished job on all nodes. Their processes exit, so only the
// manual's procedures can preserve these keys. Plain mode has no tickets, so a second job takes its place.
func (s *site) leaveKeys() {
	s.t.Helper()
	c := &s.clients
	var job string
	s.await("a ticket and a job", func() error { // retry, since short leases may be lost on a busy machine
		c.left++
		c.ticket = fmt.Sprint("orders/ticket-", c.left)
		job = fmt.Sprint("orders/job-", c.left)
		command := "redlock lock --for 1h " + c.ticket + " >ticket"
		if s.config.Mode == redlock.Plain {
			command = "redlock run --at-least 1h " + c.ticket + " -- true"
		}
		if err := s.succeeds(command); err != nil {
			return err
		}

		l := dial(s.t, s.urls(), s.config)
		err := l.Once(s.t.Context(), job, time.Hour, func(context.Context) error { return nil })
		return errors.Join(err, l.Close())
	})
	s.try("redlock doctor") // a slow node may have missed them

	c.mu.Lock()
	defer c.mu.Unlock()
	c.kept = append(c.kept, c.ticket, job)
}

func (s *site) keptKeys() []string {
	s.clients.mu.Lock()
	defer s.clients.mu.Unlock()
	return slices.Clone(s.clients.kept)
}

// giveUp allows clients to acquire the given long-lived keys.
func (s *site) giveUp(keys ...string) {
	c := &s.clients
	c.mu.Lock()
	defer c.mu.Unlock()
	c.kept = slices.DeleteFunc(c.kept, func(key string) bool { return slices.Contains(keys, key) })
}

// wantKeys checks that each of the nodes stores all the keys from leaveKeys.
func (s *site) wantKeys(nodes ...*machine) {
	s.t.Helper()
	for _, n := range nodes {
		for _, key := range s.keptKeys() {
			left, err := n.do("PTTL", key).Int64()
			if err != nil || left < (30*time.Minute).Milliseconds() {
				s.t.Errorf("%v: %s lacks %s: PTTL %d, %v", s.now(), n.addr(), key, left, err)
			}
		}
	}
}

// useTicket unlocks the last ticket, which must still work.
func (s *site) useTicket() {
	s.t.Helper()
	s.giveUp(s.clients.ticket)
	s.exits(0, `redlock unlock "$(cat ticket)"`)
}

// judge stops the clients and checks their history. It does not check how quickly they acquired
// locks; wantLocks verifies that they do.
func (s *site) judge() {
	s.t.Helper()
	s.stopClients()
	checks := []string{"exclusion", "fences"}
	if s.clients.hadPlain {
		checks = checks[:1]
	}

	var saw []string
	for _, r := range s.clients.history.Check().Results {
		if !slices.Contains(checks, r.Name) {
			continue
		}
		saw = append(saw, r.Saw)
		if r.Outcome != history.Pass {
			s.t.Errorf("%s: %v", r.Promise, r.Problems)
		}
	}
	if len(saw) != len(checks) {
		s.t.Errorf("the judge has checked %q, want %q", saw, checks)
	}
	s.logf("the judge saw %s", strings.Join(saw, "; "))
}
