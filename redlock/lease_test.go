package redlock_test

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

type requestID struct{}

// A context that comes from a lease has its own parent's values, and ends as its parent does or
// with the lease, also when many parents share one end.
func TestContextsOfOneLease(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := mustLock(t, nodes.Locker(redlock.Config{}), "k")
		why := errors.New("the server stops")
		server, stop := context.WithCancelCause(t.Context())
		limited, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		one := lease.Context(context.WithValue(server, requestID{}, 1))
		two := lease.Context(context.WithValue(server, requestID{}, 2))
		late, free := lease.Context(limited), lease.Context(context.Background())
		if one.Value(requestID{}) != 1 || two.Value(requestID{}) != 2 || free.Value(requestID{}) != nil {
			t.Errorf("got values %v, %v and %v", one.Value(requestID{}), two.Value(requestID{}), free.Value(requestID{}))
		}
		if redlock.FromContext(two) != lease {
			t.Error("a context does not lead to its lease")
		}
		child, cancelChild := context.WithCancel(two)
		defer cancelChild()
		stop(why)
		if child.Err() != context.Canceled || context.Cause(child) != why || context.Cause(one) != why || late.Err() != nil {
			t.Errorf("after the end of one parent: got %v, %v, %v and %v", child.Err(), context.Cause(child), context.Cause(one), late.Err())
		}
		time.Sleep(2 * time.Second)
		if late.Err() != context.DeadlineExceeded || free.Err() != nil {
			t.Errorf("after the deadline of one parent: got %v and %v", late.Err(), free.Err())
		}
		mustUnlock(t, lease)
		if free.Err() != context.Canceled || context.Cause(free) != redlock.ErrUnlocked {
			t.Errorf("after the end of the lease: got %v, cause %v", free.Err(), context.Cause(free))
		}
	})
}

// ownContext is a caller's context that asks the lease, and that cannot be compared.
type ownContext struct {
	context.Context
	lease *redlock.Lease
	_     []int
}

func (c ownContext) Done() <-chan struct{} { _ = c.lease.Err(); return c.Context.Done() }
func (c ownContext) Err() error            { _ = c.lease.Err(); return c.Context.Err() }
func (c ownContext) Value(key any) any     { _ = c.lease.Err(); return c.Context.Value(key) }

// A parent may be a caller's own type, which uses the lease: neither Context, nor Extend, nor the
// end of the lease waits for itself. The results can be keys of maps.
func TestContextOfCallersOwnType(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := mustLock(t, nodes.Locker(redlock.Config{}), "k")
		contexts := make(map[context.Context]int)
		for range 3 {
			contexts[lease.Context(t.Context())]++
			contexts[lease.Context(ownContext{Context: t.Context(), lease: lease})]++
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		_ = lease.Extend(ownContext{Context: ended, lease: lease})
		mustUnlock(t, lease)
		if len(contexts) != 4 {
			t.Errorf("got %d contexts, want one for the parent that can be compared, and one for each other", len(contexts))
		}
	})
}

// A leader that works for long derives a context for each piece of work, which is garbage
// afterwards.
func TestContextsOfLongLease(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease := mustLock(t, nodes.Locker(redlock.Config{}), "leader")
		work := func(id int) {
			for _, parent := range []context.Context{context.Background(), t.Context()} {
				_ = lease.Context(context.WithValue(parent, requestID{}, id)).Done()
			}
		}
		work(0)
		before := heap()
		for id := range 20_000 {
			work(id)
		}
		time.Sleep(time.Minute)
		if grown := heap() - before; grown > 1<<20 {
			t.Errorf("40,000 contexts that nobody uses any more keep %d KB", grown>>10)
		}
	})
}

// A nil context panics in the caller's goroutine, as in the standard library.
func TestNilContext(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{})
		var none context.Context
		for name, call := range map[string]func(){
			"Lock":   func() { _, _ = l.Lock(none, "k") },
			"Leader": func() { _, _ = l.Leader(none, "k") },
			"Check":  func() { _, _ = l.Check(none) },
			"Init":   func() { _ = l.Init(none) },
		} {
			func() {
				defer func() {
					if recover() == nil {
						t.Errorf("%s does not panic", name)
					}
				}()
				call()
			}()
		}
	})
}

// isWanted reports whether the channel is closed within d.
func isWanted(s *redlock.Lease, d time.Duration) bool {
	select {
	case <-s.Wanted():
		return true
	case <-time.After(d):
		return false
	}
}

// A holder hears of another process within two round trips after that has called Lock, also when
// one node answers.
func TestWanted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const trip = 20 * time.Millisecond
		nodes := startNodes(t, 3)
		holder, _ := nodes.process(t, redlock.Config{}, trip/2)
		other, _ := nodes.process(t, redlock.Config{}, trip/2)
		wait := func(key string) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if lease, err := other.Lock(ctx, key); err == nil {
				mustUnlock(t, lease)
			}
		}
		lease := mustLock(t, holder, "k")
		if isWanted(lease, 5*time.Second) {
			t.Error("wanted while nobody waits")
		}
		wait("k") // opens the connections
		mustUnlock(t, lease)
		for range 20 {
			lease := mustLock(t, holder, "k")
			lease.Wanted()
			time.Sleep(time.Second)
			go wait("k")
			if began := time.Now(); !isWanted(lease, time.Minute) || time.Since(began) > 2*trip {
				t.Errorf("heard after %v want two round trips, %v", time.Since(began), 2*trip)
			}
			mustUnlock(t, lease)
			time.Sleep(2 * time.Second)
		}
	})
}

// A holder hears of callers that wait in its own process, and of those that waited before it asked.
func TestWantedBefore(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		holder := nodes.Locker(redlock.Config{Logger: silent})
		for _, other := range []*redlock.Locker{holder, nodes.Locker(redlock.Config{Logger: silent})} {
			lease, got := mustLock(t, holder, "k"), make(chan *redlock.Lease)
			go func() {
				next, _ := other.Lock(t.Context(), "k")
				got <- next
			}()
			time.Sleep(time.Second)
			if !isWanted(lease, 2100*time.Millisecond) {
				t.Error("not told of a caller that waits")
			}
			mustUnlock(t, lease)
			next := <-got
			if isWanted(next, time.Second) {
				t.Error("the next holder is told of a caller that does not wait any more")
			}
			mustUnlock(t, next)
		}
	})
}

// The holder of any slot of a semaphore hears of a caller that waits in its own process.
func TestWantedSlot(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		s := nodes.Locker(redlock.Config{Logger: silent}).Semaphore("s", 2)
		lease, _ := s.Acquire(t.Context())
		if other, _ := s.Acquire(t.Context()); other.Slot() == 1 {
			lease = other
		}
		wanted := lease.Wanted()
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		_, _ = s.Acquire(ctx)
		select {
		case <-wanted:
		default:
			t.Error("the holder was not told")
		}
	})
}

// A holder also hears of a process that waits behind one which is frozen, or of another version.
func TestWantedBehindAnother(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		lease, other := mustLock(t, nodes.Locker(redlock.Config{Logger: silent}), "k"), nodes.Locker(redlock.Config{Logger: silent})
		for _, node := range nodes.Clients() {
			frozen := node.Subscribe(t.Context(), "quorumlock:wake:frozen")
			defer frozen.Close()
			_, _ = frozen.Receive(t.Context())
			node.ZAdd(t.Context(), "quorumlock:queue:k", redis.Z{Member: "frozen"})
		}
		go other.Lock(t.Context(), "k")
		time.Sleep(time.Second)
		if !isWanted(lease, 5*time.Second) {
			t.Error("not told")
		}
	})
}

// A holder of a semaphore is told only when no slot is free.
func TestWantedOfSemaphore(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		s := nodes.Locker(redlock.Config{Logger: silent}).Semaphore("s", 2)
		lease := must(s.Acquire(t.Context()))
		for _, want := range []bool{false, true} {
			go s.Acquire(t.Context())
			if got := isWanted(lease, time.Second); got != want {
				t.Errorf("with another slot free %t: wanted %t", !want, got)
			}
		}
	})
}

// short is for jobs whose key stays for longer than MaxTTL.
var short = redlock.Config{MaxTTL: time.Second, Logger: silent}

// The key of a job stays taken for much longer than MaxTTL, also when the process that runs the job
// dies at once.
func TestOnceForLongerThanMaxTTL(t *testing.T) {
	for _, dies := range []bool{false, true} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			first, late := nodes.Locker(short), nodes.Locker(short)
			runs := 0
			once := func(l *redlock.Locker) error {
				return l.Once(t.Context(), "job", 30*time.Second, func(context.Context) error {
					runs++
					if dies {
						nodes.CutOff(first)
					}
					time.Sleep(time.Second)
					return nil
				})
			}
			_ = once(first)
			time.Sleep(28 * time.Second)
			if err := once(late); !errors.Is(err, redlock.ErrHeld) || runs != 1 {
				t.Errorf("after 29s: got %v and %d runs want ErrHeld", err, runs)
			}
			time.Sleep(8 * time.Second)
			dies = false
			if err := once(late); err != nil || runs != 2 {
				t.Errorf("after 37s: got %v and %d runs want another run", err, runs)
			}
		})
	}
}

// A job can run again when its time is over: at once, if less than 1 ms was left when it ended.
func TestOnceEndsWithItsTime(t *testing.T) {
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			const withDrift = 122 * time.Millisecond // of 100 ms
			for _, takes := range []time.Duration{withDrift - 500*time.Microsecond, 0, 0} {
				job := func(context.Context) error { time.Sleep(takes); return nil }
				if err := nodes.Locker(redlock.Config{Mode: mode}).Once(t.Context(), "job", 100*time.Millisecond, job); err != nil {
					t.Errorf("mode %v: %v", mode, err)
				}
				time.Sleep((withDrift - takes).Truncate(time.Millisecond))
			}
		})
	}
}

// Replicas that meet an outage run the job after it, in one of them.
func TestOnceAfterAnOutage(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		var runs, held atomic.Int32
		var all sync.WaitGroup
		nodes.Locker(short)
		nodes.Disconnect(0, 1)
		for i := range 5 {
			l := nodes.Locker(short)
			all.Go(func() {
				time.Sleep(time.Duration(i) * time.Second)
				switch err := l.Once(t.Context(), "job", 30*time.Second, func(context.Context) error { runs.Add(1); return nil }); {
				case errors.Is(err, redlock.ErrHeld):
					held.Add(1)
				case err != nil:
					t.Error(err)
				}
			})
		}
		time.Sleep(5 * time.Second)
		nodes.Heal()
		if all.Wait(); runs.Load() != 1 || held.Load() != 4 {
			t.Errorf("the job ran %d times, and %d replicas got ErrHeld", runs.Load(), held.Load())
		}
	})
}

// A process that waits for a majority does not run the job again if it finds one node that knows of
// the first run, although the others have lost their data. It gives up before the key of an earlier
// run can have expired.
func TestOnceKnowsOfTheFirstRun(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		first, late := nodes.Locker(redlock.Config{MaxTTL: time.Second, Logger: silent, Name: "ann"}), nodes.Locker(short)
		runs := 0
		job := func(context.Context) error { runs++; return nil }
		if err := first.Once(t.Context(), "job", 30*time.Second, job); err != nil {
			t.Fatal(err)
		}
		nodes.Forget(0, 1)
		if err := late.Once(t.Context(), "job", 30*time.Second, job); !errors.Is(err, redlock.ErrHeld) || !strings.Contains(err.Error(), "the job of ann has ended, free in ") || runs != 1 {
			t.Errorf("got %v and %d runs want ErrHeld with the end of the first run", err, runs)
		}
		nodes.Disconnect()
		start := time.Now()
		if err := late.Once(t.Context(), "job", 30*time.Second, job); !errors.Is(err, redlock.ErrNoQuorum) || time.Since(start) > 6100*time.Millisecond {
			t.Errorf("got %v after %v want ErrNoQuorum within a fifth of 30s", err, time.Since(start))
		}
	})
}

// A lease that can be acquired can be extended, however short its TTL is beside the round trip.
func TestExtendFarAway(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent, TTL: time.Second})
		first := mustLock(t, l, "warm up")
		if err := first.Extend(t.Context()); err != nil { // loads the script
			t.Fatal(err)
		}
		mustUnlock(t, first)
		nodes.Slow(130 * time.Millisecond)
		lease := mustLock(t, l, "k")
		time.Sleep(5 * time.Second)
		if lease.Err() != nil {
			t.Errorf("got %v want a lease", lease.Err())
		}
	})
}

// The context of a holder ends before the next one in the process has the lock.
func TestContextEndsBeforeHandoff(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		first := mustLock(t, l, "k")
		ctx := first.Context(t.Context())
		late := make(chan bool)
		go func() { mustLock(t, l, "k"); late <- ctx.Err() == nil }()
		time.Sleep(time.Millisecond)
		go func() { _ = first.Unlock(t.Context()) }()
		if <-late {
			t.Error("two callers have a context that says that they hold the lock")
		}
	})
}

// A node that never got a grant, because it was too slow, does not have the key either. So it
// confirms the unlock in place of a node that has failed since.
func TestUnlockWithSlowNode(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{NodeTimeout: 5 * time.Second, Logger: silent})
		mustUnlock(t, mustLock(t, l, "k"))
		nodes.Hang(2)
		mustLock(t, l, "other") // its grant is under way at node 2, so that the next one waits
		lease := mustLock(t, l, "k")
		nodes.Disconnect(1)
		time.AfterFunc(100*time.Millisecond, func() { nodes.Heal(2) })
		mustUnlock(t, lease)
	})
}
