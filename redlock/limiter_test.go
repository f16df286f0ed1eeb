package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// While no majority responds, every caller's error says so and names the nodes, regardless of who held
// the key before, and even for callers queued behind others. The observer is also notified of a call
// for a set.
func TestReasonInAnOutage(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		var set atomic.Bool
		l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{Waiting: func(_ context.Context, w redlock.Waiting) {
			if w.Key == "a" && errors.Is(w.Err, redlock.ErrNoQuorum) {
				set.Store(true)
			}
		}}})
		mustLock(t, l, "held here")
		mustLock(t, nodes.Locker(redlock.Config{Logger: silent}), "held elsewhere")
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		var all sync.WaitGroup
		wait := func(key string) {
			for range 3 {
				all.Go(func() {
					if _, err := l.Lock(ctx, key); !errors.Is(err, redlock.ErrNoQuorum) || !strings.Contains(fmt.Sprint(err), "no answer") {
						t.Errorf("got %v, want ErrNoQuorum and the nodes", err)
					}
				})
			}
		}
		wait("held here")
		wait("held elsewhere")
		time.Sleep(100 * time.Millisecond)
		nodes.Hang()
		_, _ = l.TryLock(t.Context(), "notices it")
		time.Sleep(time.Second)
		wait("free")
		_, _ = l.LockAll(ctx, "a", "b")
		if all.Wait(); !set.Load() {
			t.Error("the observer was not told why a call for a set waits")
		}
	})
}

// When callers give up one after another on a key that another process holds, the next ones do not
// contact the nodes until something has changed.
func TestGivingUpAsksNobody(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		var rounds atomic.Int64
		l := nodes.Locker(redlock.Config{Logger: silent, Observer: &redlock.Observer{
			Locked: func(_ context.Context, locked redlock.Locked) { rounds.Add(int64(locked.Rounds)) },
		}})
		mustLock(t, nodes.Locker(redlock.Config{}), "k")
		var all sync.WaitGroup
		for range 200 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			all.Go(func() { _, _ = l.Lock(ctx, "k") })
			time.Sleep(10 * time.Millisecond)
		}
		if all.Wait(); rounds.Load() > 10 {
			t.Errorf("200 callers asked the nodes %d times in 3s, want about 3", rounds.Load())
		}
	})
}

// burst starts count concurrent callers that each lock their own key. It returns a function that
// waits until all of them have unlocked.
func burst(t *testing.T, l *redlock.Locker, count int) (wait func()) {
	var all sync.WaitGroup
	for i := range count {
		all.Go(func() { mustUnlock(t, mustLock(t, l, fmt.Sprint(i))) })
	}
	time.Sleep(time.Millisecond)
	return all.Wait
}

// Callers wait for a permit inside the process rather than at the nodes, so nearly all of them need
// only one round, however many there are. Without the limiter, most grants would queue behind several batches.
func TestBurstNeedsFewRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const callers = 2000
		var rounds, late atomic.Int64
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second, Observer: &redlock.Observer{
			Locked: func(_ context.Context, locked redlock.Locked) { rounds.Add(int64(locked.Rounds)) },
			Answered: func(_ context.Context, a redlock.Answer) {
				if a.Op == "grant" && a.Took > redlock.DefaultNodeTimeout {
					late.Add(1)
				}
			},
		}}, 110*time.Millisecond)
		mustUnlock(t, mustLock(t, l, "warm up"))
		rounds.Store(0)
		burst(t, l, callers)()
		if got := rounds.Load(); got > callers*3/2 || late.Load() > callers {
			t.Errorf("%d callers needed %d rounds, and got %d late replies", callers, got, late.Load())
		}
	})
}

// When the latency to the nodes increases, a process keeps as many requests in flight as before.
func TestLongerWay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, links := startNodes(t, 3).process(t, redlock.Config{TTL: 30 * time.Second}, 0)
		burst(t, l, 3000)()
		for _, link := range links {
			link.Slow(75*time.Millisecond, 0)
		}
		burst(t, l, 3000)()
		began := time.Now()
		burst(t, l, 3000)()
		if took := time.Since(began); took > 3*time.Second {
			t.Errorf("3000 locks took %v", took)
		}
	})
}

// A call for a key that the nodes have reserved for its process does not wait for a permit.
func TestReservedKeyInABurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		near, _ := nodes.process(t, redlock.Config{}, 0)
		// Lock itself may return later: votes that came in different batches must be confirmed (R2).
		granted := make(chan time.Time, 3)
		observer := &redlock.Observer{Answered: func(_ context.Context, a redlock.Answer) {
			if a.Key == "k" && a.Op == "grant" && a.Done {
				granted <- time.Now()
			}
		}}
		far, _ := nodes.process(t, redlock.Config{TTL: 30 * time.Second, Observer: observer}, 100*time.Millisecond)
		mustUnlock(t, mustLock(t, far, "warm up"))
		lease := mustLock(t, near, "k")
		var waiter sync.WaitGroup
		defer waiter.Wait()
		waiter.Go(func() { mustLock(t, far, "k") })
		time.Sleep(time.Second)
		defer burst(t, far, 2000)()
		released := time.Now()
		mustUnlock(t, lease)
		<-granted
		if took := (<-granted).Sub(released); took > 800*time.Millisecond {
			t.Errorf("a majority granted the key after %v, want 600ms, for which it is reserved", took)
		}
	})
}

// TryLock waits at most NodeTimeout for a permit.
func TestTryLockInABurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _ := startNodes(t, 3).process(t, redlock.Config{TTL: 30 * time.Second}, 100*time.Millisecond)
		mustUnlock(t, mustLock(t, l, "warm up"))
		defer burst(t, l, 2000)()
		began := time.Now()
		_, err := l.TryLock(t.Context(), "k")
		if took := time.Since(began); took > redlock.DefaultNodeTimeout || !errors.Is(err, redlock.ErrExpired) {
			t.Errorf("got %v after %v, want ErrExpired after %v", err, took, redlock.DefaultNodeTimeout)
		}
	})
}

// When several processes try at the same moment, one gets the lock and the others are told that it is
// held, even if a node is down.
func TestTryLockAtTheSameMoment(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates much work")
	}
	for _, down := range []int{0, 1} {
		inBubble(t, 5, func(t *testing.T, nodes *redlocktest.Nodes) {
			var lockers [4]*redlock.Locker
			for i := range lockers {
				lockers[i] = nodes.Locker(redlock.Config{Logger: silent})
				mustUnlock(t, mustLock(t, lockers[i], "connects"))
			}
			nodes.Slow(time.Millisecond, 0, 1, 2, 3, 4)
			for node := range down {
				nodes.Disconnect(node)
			}
			for round := range 100 {
				var won atomic.Int32
				var all sync.WaitGroup
				for _, l := range lockers {
					all.Go(func() {
						switch _, err := l.TryLock(t.Context(), fmt.Sprint(round)); {
						case err == nil:
							won.Add(1)
						case !errors.Is(err, redlock.ErrHeld):
							t.Errorf("%d nodes down, round %d: got %v want ErrHeld", down, round, err)
						}
					})
				}
				if all.Wait(); won.Load() != 1 {
					t.Errorf("%d nodes down, round %d: %d callers got the lock", down, round, won.Load())
				}
			}
		})
	}
}

// A burst of TryLock calls on a healthy node must not look like an outage to code that fails open.
func TestOverloadIsNotNoQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _ := newRemoteSite(t, 1).process(redlock.Config{}, 200*time.Millisecond)
		mustUnlock(t, mustLock(t, l, "connect"))
		time.Sleep(5 * time.Second)
		errs := make([]error, 4000)
		var all sync.WaitGroup
		for i := range errs {
			all.Go(func() { _, errs[i] = l.TryLock(t.Context(), fmt.Sprint(i)) })
		}
		all.Wait()
		if errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil }); len(errs) == 0 {
			t.Fatal("the burst did not overload the locker")
		}
		for _, err := range errs {
			if errors.Is(err, redlock.ErrNoQuorum) || !errors.Is(err, redlock.ErrExpired) {
				t.Fatalf("got %v, want ErrExpired", err)
			}
		}
	})
}

// Calls that queue up in this process because the nodes hang report the outage, not an overload.
func TestOutageIsNotOverload(t *testing.T) {
	for _, calls := range []int{300, 4000} {
		subtestInFakeTime(t, func(t *testing.T) {
			l, paths := newRemoteSite(t, 1).process(redlock.Config{}, time.Millisecond)
			mustUnlock(t, mustLock(t, l, "connect"))
			time.Sleep(5 * time.Second)
			paths[0].Begin(memory.Hang)
			defer paths[0].Heal()
			errs := make([]error, calls)
			var all sync.WaitGroup
			for i := range errs {
				all.Go(func() { _, errs[i] = l.TryLock(t.Context(), fmt.Sprint(i)) })
			}
			all.Wait()
			if errs = slices.DeleteFunc(errs, func(err error) bool { return errors.Is(err, redlock.ErrNoQuorum) }); len(errs) > 0 {
				t.Errorf("%d of %d calls did not return ErrNoQuorum, for example: %v", len(errs), calls, errs[0])
			}
		})
	}
}

// Whenever their deadlines fall, calls do not report ErrNoQuorum while a majority answers in time.
func TestDeadlinesOnAHealthyMajority(t *testing.T) {
	for _, kind := range []string{"connected", "new", "reset", "one hung"} {
		for _, rtt := range []time.Duration{60 * time.Millisecond, 150 * time.Millisecond} {
			subtestInFakeTime(t, func(t *testing.T) {
				l, paths := newRemoteSite(t, 3).process(redlock.Config{}, rtt)
				if kind != "new" {
					mustUnlock(t, mustLock(t, l, "connect"))
					time.Sleep(5 * time.Second)
				}
				switch kind {
				case "reset":
					for _, path := range paths {
						path.Reset()
					}
				case "one hung":
					paths[0].Begin(memory.Hang)
					defer paths[0].Heal()
				}
				errs := make([]error, 500)
				var all sync.WaitGroup
				for i := range errs {
					all.Go(func() {
						ctx, cancel := context.WithTimeout(t.Context(), time.Duration(2*i+1)*time.Millisecond)
						defer cancel()
						_, errs[i] = l.TryLock(ctx, fmt.Sprint(i))
					})
				}
				all.Wait()
				if errs = slices.DeleteFunc(errs, func(err error) bool { return !errors.Is(err, redlock.ErrNoQuorum) }); len(errs) > 0 {
					t.Errorf("%s, round trips of %v: %d calls failed like this: %v", kind, rtt, len(errs), errs[0])
				}
			})
		}
	}
}
