package redlocktest_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

type acquire func(*redlock.Locker, context.Context, string) (*redlock.Lease, error)

var (
	lock     acquire = (*redlock.Locker).Lock
	tryLock  acquire = (*redlock.Locker).TryLock
	tryRLock acquire = (*redlock.Locker).TryRLock
	lockAll  acquire = func(l *redlock.Locker, ctx context.Context, key string) (*redlock.Lease, error) {
		return l.LockAll(ctx, "a", key, "z")
	}
	poll acquire = func(l *redlock.Locker, ctx context.Context, key string) (*redlock.Lease, error) {
		for ; ; time.Sleep(3 * time.Millisecond) {
			if lease, err := l.TryLock(ctx, key); !errors.Is(err, redlock.ErrHeld) {
				return lease, err
			}
		}
	}
)

func (a acquire) must(t *testing.T, l *redlock.Locker) *redlock.Lease {
	t.Helper()
	lease, err := a(l, t.Context(), "k")
	if err != nil {
		t.Fatal(err)
	}
	return lease
}

func inFakeTime(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

func TestStaleHolderNoticesNothing(t *testing.T) {
	for name, c := range map[string]struct {
		holders []acquire
		rival   acquire
	}{
		"writer, then writer":  {[]acquire{lock}, tryLock},
		"writer, then reader":  {[]acquire{lock}, tryRLock},
		"readers, then writer": {[]acquire{tryRLock, tryRLock}, tryLock},
		"set, then one key":    {[]acquire{lockAll}, tryLock},
		"one key, then set":    {[]acquire{lock}, lockAll},
	} {
		for _, allowedFirst := range []bool{true, false} {
			inFakeTime(t, fmt.Sprint(name, " ", allowedFirst), func(t *testing.T) {
				nodes := redlocktest.Start(t, 3)
				if allowedFirst {
					nodes.AllowStaleHolders()
				}
				var stale []*redlock.Lease
				for _, holder := range c.holders {
					stale = append(stale, holder.must(t, nodes.Locker(redlock.Config{})))
				}
				nodes.AllowStaleHolders()
				rival := c.rival.must(t, nodes.Locker(redlock.Config{}))
				time.Sleep(15 * time.Second) // longer than the TTL
				for _, lease := range stale {
					if err := errors.Join(lease.Err(), lease.Unlock(t.Context())); err != nil || lease.Fence() >= rival.Fence() {
						t.Errorf("got the tokens %d and %d, and error %v", lease.Fence(), rival.Fence(), err)
					}
				}
				third := nodes.Locker(redlock.Config{})
				if _, err := third.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrHeld) {
					t.Errorf("the rival was displaced too: %v", err)
				}
				if err := rival.Unlock(t.Context()); err != nil || nodes.StaleHolders() != len(stale) {
					t.Errorf("got %d stale holders, and error %v", nodes.StaleHolders(), err)
				}
				synctest.Wait()
				if _, err := third.TryLockAll(t.Context(), "a", "k", "z"); err != nil {
					t.Errorf("a key was left behind: %v", err)
				}
			})
		}
	}
}

func TestWhatNeverBecomesStale(t *testing.T) {
	type hold func(context.Context, *redlock.Locker) error
	try := func(ctx context.Context, l *redlock.Locker) error {
		_, err := l.TryLock(ctx, "k")
		return err
	}
	for name, c := range map[string]struct {
		cfg    redlock.Config
		shared bool
		hold   hold
	}{
		"one Locker": {shared: true, hold: try},
		"Plain mode": {cfg: redlock.Config{Mode: redlock.Plain}, hold: try},
		"semaphore": {hold: func(ctx context.Context, l *redlock.Locker) error {
			_, err := l.Semaphore("k", 1).TryAcquire(ctx)
			return err
		}},
		"Once": {hold: func(ctx context.Context, l *redlock.Locker) error {
			result := make(chan error, 2)
			go func() {
				result <- l.Once(ctx, "k", time.Second, func(ctx context.Context) error {
					result <- nil
					<-ctx.Done()
					return nil
				})
			}()
			return <-result
		}},
		"resumed ticket": {hold: func(ctx context.Context, l *redlock.Locker) error {
			lease, err := l.TryLock(ctx, "k")
			if err != nil {
				return err
			}
			ticket, err := lease.Detach(ctx)
			if err == nil {
				_, err = l.Resume(ctx, ticket)
			}
			return err
		}},
	} {
		inFakeTime(t, name, func(t *testing.T) {
			nodes := redlocktest.Start(t, 3)
			nodes.AllowStaleHolders()
			first, second := nodes.Locker(c.cfg), nodes.Locker(c.cfg)
			if c.shared {
				second = first
			}
			if err := c.hold(t.Context(), first); err != nil {
				t.Fatal(err)
			}
			time.Sleep(3 * time.Second) // a few renewals
			if err := c.hold(t.Context(), second); !errors.Is(err, redlock.ErrHeld) || nodes.StaleHolders() != 0 {
				t.Errorf("got %d stale holders, and error %v", nodes.StaleHolders(), err)
			}
		})
	}
}

// A stale holder still hears that its key is wanted, which Spread relies on, but cannot issue a ticket.
func TestStaleHolderPassesItsKeyOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		nodes.AllowStaleHolders()
		stale := lock.must(t, nodes.Locker(redlock.Config{}))
		tryLock.must(t, nodes.Locker(redlock.Config{}))
		select {
		case <-stale.Wanted():
		case <-time.After(5 * time.Second):
			t.Error("the stale holder never heard of its rival")
		}
		if _, err := stale.Detach(t.Context()); !errors.Is(err, redlock.ErrLost) || nodes.StaleHolders() != 0 {
			t.Errorf("got %d stale holders, and error %v", nodes.StaleHolders(), err)
		}
	})
}

func TestStaleLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		nodes.AllowStaleHolders()
		terms := make(chan uint64, 100)
		for range 4 {
			go nodes.Locker(redlock.Config{}).Elect(t.Context(), "leader", func(ctx context.Context, term uint64) error {
				terms <- term
				<-ctx.Done()
				return nil
			})
		}
		time.Sleep(15 * time.Second)
		if len(terms) != 2 {
			t.Fatalf("got %d leaders, want 2", len(terms))
		}
		if first, second := <-terms, <-terms; first >= second {
			t.Errorf("got the terms %d and %d", first, second)
		}
	})
}

// After a process joins, each key still ends up with exactly one.
func TestSpreadSettlesWithStaleHolders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		nodes.AllowStaleHolders()
		list := func(context.Context) ([]string, error) { return []string{"a", "b", "c", "d"}, nil }
		ctx, cancel := context.WithCancel(t.Context())
		var serving [2]atomic.Int32
		var all sync.WaitGroup
		defer all.Wait()
		defer cancel()
		for i := range serving {
			locker := nodes.Locker(redlock.Config{})
			all.Go(func() {
				_ = locker.Spread(ctx, "shards/", list, func(ctx context.Context, _ string) error {
					serving[i].Add(1)
					defer serving[i].Add(-1)
					<-ctx.Done()
					return nil
				})
			})
			time.Sleep(30 * time.Second)
		}
		if first, second := serving[0].Load(), serving[1].Load(); first != 2 || second != 2 || nodes.StaleHolders() == 0 {
			t.Errorf("the processes serve %d and %d keys, after %d stale holders", first, second, nodes.StaleHolders())
		}
	})
}

// counter is a service's storage.
type counter struct {
	bug string

	mu     sync.Mutex // guards the fields below
	token  uint64
	total  int
	issued map[uint64]int // how many leases had each token
}

func (c *counter) access(lease *redlock.Lease, fenced bool, use func()) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if fenced && lease.Fence() < c.token {
		return fencing.ErrStale
	} else if fenced {
		c.token = lease.Fence()
	}
	use()
	return nil
}

func (c *counter) increment(lease *redlock.Lease, work time.Duration) error {
	var read int
	_ = c.access(lease, false, func() { c.issued[lease.Fence()]++ })
	if err := c.access(lease, c.bug == "none", func() { read = c.total }); err != nil {
		return err
	}
	time.Sleep(work)
	if c.bug == "trusts its lease" && lease.Err() != nil {
		return lease.Err()
	}
	return c.access(lease, c.bug == "none" || c.bug == "fences only writes", func() { c.total = read + 1 })
}

// workload increments a counter count times in each goroutine of each Locker, and retries rejected writes.
type workload struct {
	acquire                           acquire
	nodes, lockers, goroutines, count int
	work                              time.Duration
	fault                             func(*redlocktest.Nodes)
}

func (w workload) check(t *testing.T, bug string) {
	nodes := redlocktest.Start(t, w.nodes)
	nodes.AllowStaleHolders()
	var lockers []*redlock.Locker
	for range w.lockers {
		lockers = append(lockers, nodes.Locker(redlock.Config{}))
	}
	if w.fault != nil {
		w.fault(nodes)
	}
	c := &counter{bug: bug, issued: map[uint64]int{}}
	var all sync.WaitGroup
	for i := range w.lockers * w.goroutines {
		all.Go(func() { w.serve(t, lockers[i%w.lockers], c) })
	}
	all.Wait()
	want := w.lockers * w.goroutines * w.count
	if (c.total == want) != (bug == "none") || nodes.StaleHolders() == 0 {
		t.Errorf("got a total of %d after %d increments and %d stale holders", c.total, want, nodes.StaleHolders())
	}
	for token, leases := range c.issued {
		if leases > 1 {
			t.Errorf("%d leases had the token %d", leases, token)
		}
	}
}

func (w workload) serve(t *testing.T, locker *redlock.Locker, c *counter) {
	for done, isRetry := 0, false; done < w.count; {
		lease, err := w.acquire(locker, t.Context(), "k")
		if err != nil {
			t.Error(err)
			return
		}
		if err = c.increment(lease, w.work); err == nil {
			done++
		} else if isRetry && w.goroutines == 1 {
			t.Errorf("a retry failed too: %v", err)
		}
		isRetry = err != nil
		if err := lease.Unlock(t.Context()); err != nil {
			t.Error(err)
		}
	}
}

// Each fencing bug shows in the total. A correct service finishes, with unique tokens and no lock errors.
func TestStaleHoldersRevealFencingBugs(t *testing.T) {
	const ms = time.Millisecond
	for _, bug := range []string{"none", "no fencing", "fences only writes", "trusts its lease"} {
		for name, w := range map[string]workload{
			"1 ms, once":     {lock, 3, 2, 1, 1, ms, nil},
			"5 s, once":      {lock, 3, 2, 1, 1, 5 * time.Second, nil},
			"queued":         {lock, 5, 6, 1, 5, ms, nil},
			"one node":       {lock, 1, 3, 1, 5, ms, nil},
			"shared Lockers": {lock, 3, 3, 4, 5, 30 * ms, nil},
			"LockAll":        {lockAll, 3, 3, 1, 5, ms, nil},
			"TryLock":        {poll, 3, 3, 1, 3, 10 * ms, nil},
			"a node is down": {lock, 3, 3, 1, 5, ms, func(n *redlocktest.Nodes) { n.Disconnect(0) }},
			"a node is slow": {lock, 3, 3, 1, 5, ms, func(n *redlocktest.Nodes) { n.Slow(3*ms, 0) }},
			"all are slow":   {lock, 3, 3, 1, 20, ms, func(n *redlocktest.Nodes) { n.Slow(5 * ms) }},
		} {
			inFakeTime(t, bug+"/"+name, func(t *testing.T) { w.check(t, bug) })
		}
		t.Run(bug+"/real time", func(t *testing.T) { workload{lock, 3, 3, 1, 25, ms, nil}.check(t, bug) })
	}
}

// Waiters that are already queued send no requests, but become rivals too. Some stale holders finish before
// their rivals and some after, which reveals a blind write without fencing.
func TestQueuedRivalsFinishInEitherOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		nodes.AllowStaleHolders()
		const lockers = 12
		results := make(chan error, lockers)
		var c counter
		for range lockers {
			locker := nodes.Locker(redlock.Config{})
			go func() {
				results <- locker.Do(t.Context(), "k", func(_ context.Context, lease *redlock.Lease) error {
					time.Sleep(100 * time.Millisecond)
					return c.access(lease, true, func() {})
				})
			}()
		}
		late := 0
		for range lockers {
			if errors.Is(<-results, fencing.ErrStale) {
				late++
			}
		}
		if late == 0 || late >= nodes.StaleHolders() {
			t.Errorf("%d of %d stale holders wrote after their rivals", late, nodes.StaleHolders())
		}
	})
}

// Even if each key is contended only once, stale holders start before, after and with their rivals.
func TestStaleHoldersOfManyKeysStartInEveryOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		nodes.AllowStaleHolders()
		lockers := []*redlock.Locker{nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{})}
		nodes.Slow(time.Millisecond, 1, 2) // Node 0 sees both requests before either wins.
		orders := map[int]bool{}
		for key := range 40 {
			var starts [2]time.Time
			var tokens [2]uint64
			var both sync.WaitGroup
			for i, locker := range lockers {
				both.Go(func() {
					_ = locker.Do(t.Context(), fmt.Sprint(key), func(_ context.Context, lease *redlock.Lease) error {
						starts[i], tokens[i] = time.Now(), lease.Fence()
						time.Sleep(100 * time.Millisecond)
						return nil
					})
				})
			}
			both.Wait()
			gap := starts[0].Sub(starts[1]).Round(10 * time.Millisecond)
			orders[cmp.Compare(gap, 0)*cmp.Compare(tokens[0], tokens[1])] = true
		}
		if len(orders) != 3 {
			t.Errorf("got only the orders %v", orders)
		}
	})
}

// After a failed TryLockAll, the next lock looks like a part of LockAll, but later ones must not.
func TestStaleHolderAfterTryLockAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 1)
		nodes.AllowStaleHolders()
		first := nodes.Locker(redlock.Config{})
		nodes.Clients()[0].Set(t.Context(), "z", "another program", time.Minute)
		if _, err := first.TryLockAll(t.Context(), "k", "z"); !errors.Is(err, redlock.ErrHeld) {
			t.Fatal(err)
		}
		_ = lock.must(t, first).Unlock(t.Context())
		lock.must(t, first)
		tryLock.must(t, nodes.Locker(redlock.Config{}))
	})
}

// A slow node delays the start of the work that needs its vote. Short work must overlap all the same, and
// an overlap that only the nodes saw does not count.
func TestStaleHoldersBehindSlowNodes(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		late, delay time.Duration // of the rival's first request, and of the nodes
		overlap     bool
	}{
		"together":            {0, 5 * ms, true},
		"during the work":     {ms / 2, 50 * ms, true},
		"after the work ends": {5 * ms, 3 * ms, false},
	} {
		inFakeTime(t, name, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			nodes.AllowStaleHolders()
			lockers := []*redlock.Locker{nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{})}
			nodes.Slow(c.delay)
			for _, locker := range lockers { // It connects, and the nodes learn how long the work takes.
				_ = locker.Do(t.Context(), "first", func(context.Context, *redlock.Lease) error {
					time.Sleep(ms)
					return nil
				})
			}
			var working, overlaps atomic.Int32
			const keys = 8
			for key := range keys {
				var both sync.WaitGroup
				for i, locker := range lockers {
					both.Go(func() {
						time.Sleep(time.Duration(i) * c.late)
						_ = locker.Do(t.Context(), fmt.Sprint(key), func(context.Context, *redlock.Lease) error {
							overlaps.Add(working.Add(1) - 1)
							time.Sleep(ms)
							working.Add(-1)
							return nil
						})
					})
				}
				both.Wait()
			}
			if got := int(overlaps.Load()); got != nodes.StaleHolders() || (got == keys) != c.overlap {
				t.Errorf("the work overlapped on %d of %d keys, and %d stale holders were reported", got, keys, nodes.StaleHolders())
			}
		})
	}
}
