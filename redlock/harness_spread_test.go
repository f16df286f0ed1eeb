package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// This file has the fixtures for tests of Spread and Spreader.

// settling is how long processes need to redistribute the keys: two heartbeats, plus the 2 s after
// which a process retries if it requested a key before the owner knew of the change.
const settling = 4500 * time.Millisecond

// warmUp is the default value of SpreadConfig.WarmUp.
const warmUp = redlock.DefaultTTL

// team is a set of processes that share keys with Spread. It fails the test if a key ever has two
// owners.
type team struct {
	t     *testing.T
	nodes *redlocktest.Nodes
	stop  time.Duration // how long an owner takes to stop

	mu     sync.Mutex
	keys   []string             // guarded by mu; the key list, or nil to make reading it fail
	owners map[string]string    // guarded by mu; by key
	free   map[string]time.Time // guarded by mu; when each key last lost its owner
	gap    time.Duration        // guarded by mu; the longest time that a key has gone without an owner
	begun  int                  // guarded by mu; number of times an owner has started
	began  []time.Time          // guarded by mu; the times of those starts
}

func newTeam(t *testing.T, nodes *redlocktest.Nodes, keys int) *team {
	m := &team{t: t, nodes: nodes, stop: 50 * time.Millisecond, owners: make(map[string]string), free: make(map[string]time.Time)}
	for i := range keys {
		m.keys = append(m.keys, fmt.Sprint(i))
	}
	return m
}

func (m *team) list(context.Context) ([]string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.keys == nil {
		return nil, errors.New("no database")
	}
	return m.keys, nil
}

func (m *team) setKeys(keys []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keys = keys
}

// join starts a process. leave stops it and returns how long that took.
func (m *team) join(name string) (l *redlock.Locker, leave func() time.Duration) {
	l = m.nodes.Locker(redlock.Config{Name: name, Logger: silent})
	return l, m.joinWith(name, l)
}

func (m *team) joinWith(name string, l *redlock.Locker) (leave func() time.Duration) {
	return m.joinWithList(name, l, m.list)
}

func (m *team) joinWithList(name string, l *redlock.Locker, list func(context.Context) ([]string, error)) (leave func() time.Duration) {
	ctx, cancel := context.WithCancel(m.t.Context())
	ended := make(chan error, 1)
	go func() {
		ended <- l.Spread(ctx, "t/", list, func(ctx context.Context, key string) error { return m.own(ctx, name, key) })
	}()
	return func() time.Duration {
		began := time.Now()
		cancel()
		if err := <-ended; err != nil {
			m.t.Errorf("Spread of %s: %v", name, err)
		}
		return time.Since(began)
	}
}

// own serves a key until ctx is canceled.
func (m *team) own(ctx context.Context, name, key string) error {
	m.mu.Lock()
	if other := m.owners[key]; other != "" {
		m.t.Errorf("%s has two owners: %s and %s", key, other, name)
	}
	if since, ok := m.free[key]; ok {
		m.gap = max(m.gap, time.Since(since))
	}
	m.owners[key] = name
	m.begun++
	m.began = append(m.began, time.Now())
	m.mu.Unlock()
	<-ctx.Done()
	time.Sleep(m.stop)
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.owners, key)
	m.free[key] = time.Now()
	return nil
}

// now returns the current owner of each key.
func (m *team) now() map[string]string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.owners)
}

// settled fails the test unless the given number of processes share all keys evenly. It returns the
// number of owner starts since the last call, and the longest time that a key went without an owner.
func (m *team) settled(processes int) (begun int, gap time.Duration) {
	m.t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	counts := make(map[string]int)
	for _, name := range m.owners {
		counts[name]++
	}
	least, most := len(m.keys), 0
	for _, count := range counts {
		least, most = min(least, count), max(most, count)
	}
	if len(m.owners) != len(m.keys) || len(counts) != min(processes, len(m.keys)) || most-least > 1 {
		m.t.Errorf("of %d keys, %d have owners: %v; want %d processes with equal shares", len(m.keys), len(m.owners), counts, processes)
	}
	begun, gap = m.begun, m.gap
	m.begun, m.gap = 0, 0
	return begun, gap
}

// replica is a process in a team that runs a Spreader.
type replica struct {
	*redlock.Spreader
	locker *redlock.Locker
	log    logBook
	share  atomic.Pointer[redlock.Share] // the last event
	leave  func()                        // cancels Run and waits for it to return
}

// start runs a Spreader until the test finishes. Fields that cfg omits default to the team's.
func (m *team) start(name string, cfg redlock.SpreadConfig) *replica {
	return m.startWith(redlock.Config{Name: name}, cfg)
}

func (m *team) startWith(locks redlock.Config, cfg redlock.SpreadConfig) *replica {
	r := &replica{}
	locks.Logger = r.log.logger()
	locks.Observer = &redlock.Observer{Spread: func(_ context.Context, s redlock.Share) { r.share.Store(&s) }}
	r.locker = m.nodes.Locker(locks)
	cfg.Prefix = "t/"
	if cfg.List == nil {
		cfg.List = m.list
	}
	if cfg.Serve == nil {
		cfg.Serve = m.failing(locks.Name)
	}
	r.Spreader = must(r.locker.NewSpreader(cfg))
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = r.Run(ctx) })
	r.leave = func() {
		cancel()
		running.Wait()
	}
	m.t.Cleanup(r.leave)
	return r
}

// failing returns a Serve function that fails for the given keys and serves all others.
func (m *team) failing(name string, keys ...string) func(context.Context, string) error {
	return func(ctx context.Context, key string) error {
		if slices.Contains(keys, key) {
			return errors.New("disk full")
		}
		return m.own(ctx, name, key)
	}
}

// expect fails the test unless the number of keys per process matches want, such as "a:2 b:2".
func (m *team) expect(want string) {
	m.t.Helper()
	counts := m.counts()
	var got []string
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		got = append(got, fmt.Sprintf("%s:%d", name, counts[name]))
	}
	if strings.Join(got, " ") != want {
		m.t.Errorf("got %v, want %s", got, want)
	}
}

func (m *team) counts() map[string]int {
	counts := make(map[string]int)
	for _, name := range m.now() {
		counts[name]++
	}
	return counts
}

// calls returns the number of owner starts since the last call.
func (m *team) calls() (begun int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	begun, m.begun = m.begun, 0
	return begun
}
