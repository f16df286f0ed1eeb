package redlock_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// Callers in one process get a key in the order of their calls.
func TestCallersAreServedInOrder(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, setup lockSetup) {
		l := redlocktest.Start(t, setup.nodes).Locker(setup.cfg)
		first := testutil.Lock(t, l, "k")

		var served string // guarded by the lock under test
		var all sync.WaitGroup
		for _, caller := range "abcde" {
			all.Go(func() {
				lease := testutil.Lock(t, l, "k")
				served += string(caller)
				mustUnlock(t, lease)
			})
			synctest.Wait()
		}
		mustUnlock(t, first)
		all.Wait()

		if served != "abcde" {
			t.Errorf("got the order %s, want abcde", served)
		}
	})
}

// A waiting process is notified when the key is released, and holds the key two round trips later,
// without any backoff.
func TestWaitingProcessIsNotified(t *testing.T) {
	inBubble(t, 5, func(t *testing.T, nodes *redlocktest.Nodes) {
		a, b := nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{Logger: silent})
		lease := testutil.Lock(t, a, "k")
		mustUnlock(t, testutil.Lock(t, b, "warm up"))
		nodes.Slow(10 * time.Millisecond) // a round trip takes 20 ms
		got := make(chan time.Time)
		go func() {
			defer close(got)
			lease := testutil.Lock(t, b, "k")
			got <- time.Now()
			mustUnlock(t, lease)
		}()
		time.Sleep(5 * time.Second)
		released := time.Now()
		mustUnlock(t, lease)
		if waited := (<-got).Sub(released); waited > 41*time.Millisecond {
			t.Errorf("the other process got the key after %v, want 40ms: the release, the notification, the grant and its reply", waited)
		}
		<-got
	})
}

// Processes acquire a key in the order in which they started waiting, even if each has several callers.
func TestProcessesTakeTurns(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		holder := testutil.Lock(t, nodes.Locker(redlock.Config{}), "k")
		nodes.Slow(100 * time.Microsecond)
		var mu sync.Mutex
		var order strings.Builder
		var all sync.WaitGroup
		for _, name := range []string{"a", "b", "c", "d"} {
			l := nodes.Locker(redlock.Config{Logger: silent})
			for range 2 {
				all.Go(func() {
					lease := testutil.Lock(t, l, "k")
					mu.Lock()
					order.WriteString(name)
					mu.Unlock()
					time.Sleep(time.Millisecond)
					mustUnlock(t, lease)
				})
			}
			time.Sleep(100 * time.Millisecond)
		}
		mustUnlock(t, holder)
		all.Wait()
		if got := order.String(); got != "aabbccdd" {
			t.Errorf("got the order %s want aabbccdd", got)
		}
	})
}

// compete makes all processes contend for one key for 20 s, holding it for the given time on each
// turn. It returns how many times each process acquired the key.
func compete(t *testing.T, hold time.Duration, lockers ...*redlock.Locker) []int {
	for i, l := range lockers {
		mustUnlock(t, testutil.Lock(t, l, fmt.Sprint("warm up/", i)))
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	counts := make([]int, len(lockers))
	var all sync.WaitGroup
	for i, l := range lockers {
		all.Go(func() {
			for {
				lease, err := l.Lock(ctx, "k")
				if err != nil {
					return
				}
				counts[i]++
				time.Sleep(hold)
				_ = lease.Unlock(ctx)
			}
		})
	}
	all.Wait()
	return counts
}

// A distant process gets its fair turns among nearby ones, even if it is a second away.
func TestTurnsAtAnyDistance(t *testing.T) {
	for trip, want := range map[time.Duration]int{250 * time.Millisecond: 10, time.Second: 3} {
		synctest.Test(t, func(t *testing.T) {
			nodes, cfg := startNodes(t, 3), redlock.Config{NodeTimeout: 3 * time.Second}
			far, _ := nodes.process(t, cfg, trip/2)
			near1, _ := nodes.process(t, cfg, time.Millisecond)
			near2, _ := nodes.process(t, cfg, time.Millisecond)
			if got := compete(t, 100*time.Millisecond, far, near1, near2); slices.Min(got) < want {
				t.Errorf("round trips of %v, 2ms and 2ms: got %d locks, want %d at least", trip, got, want)
			}
		})
	}
}

// Each of three regions has a node and a process. The processes take strict turns. A handoff takes
// between 1.5 and 5 round trips, depending on jitter, so only the average number of turns is predictable.
func TestTurnsOfRegions(t *testing.T) {
	const runs = 5
	turns := 0
	for range runs {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 3)
			lockers := make([]*redlock.Locker, len(nodes))
			for i := range lockers {
				var links []*memory.Link
				lockers[i], links = nodes.process(t, redlock.Config{NodeTimeout: time.Second}, 150*time.Millisecond)
				links[i].Slow(time.Millisecond/2, 0)
			}
			got := compete(t, 20*time.Millisecond, lockers...)
			turns += slices.Min(got)
			if slices.Max(got)-slices.Min(got) > 1 {
				t.Errorf("got %d locks, want equal shares", got)
			}
		})
	}
	if turns < 8*runs {
		t.Errorf("got %d turns in %d runs, want about 10 in each", turns, runs)
	}
}

// Processes take turns regardless of the nodes' clocks, even if one process has different clock
// readings from the others.
func TestTurnsWithClocksApart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		nodes[0].SetAhead(20 * time.Second)
		nodes[1].SetAhead(20 * time.Second)
		first, _ := nodes.process(t, redlock.Config{}, time.Millisecond)
		second, _ := site{nodes[2], nodes[1], nodes[0]}.process(t, redlock.Config{}, time.Millisecond)
		third, links := nodes.process(t, redlock.Config{}, time.Millisecond)
		links[0].SetFault(memory.Cut)
		if got := compete(t, 200*time.Millisecond, first, second, third); slices.Min(got) < slices.Max(got)*9/10 {
			t.Errorf("got %d locks, want the same number each", got)
		}
	})
}

// All nodes agree on the next process, even if requests reach them in different orders.
func TestNodesAgreeOnTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		holder, _ := nodes.process(t, redlock.Config{}, 0)
		waiting := make([]*redlock.Locker, 2)
		for i := range waiting {
			var links []*memory.Link
			waiting[i], links = nodes.process(t, redlock.Config{}, 0)
			mustUnlock(t, testutil.Lock(t, waiting[i], fmt.Sprint("warm up/", i)))
			links[i].Slow(5*time.Millisecond, 0)
		}
		nodes[2].SetFault(memory.Cut) // the other two must agree
		lease := testutil.Lock(t, holder, "k")
		var all sync.WaitGroup
		for _, l := range waiting {
			all.Go(func() { mustUnlock(t, testutil.Lock(t, l, "k")) })
			time.Sleep(time.Millisecond)
		}
		time.Sleep(time.Second)
		released := time.Now()
		mustUnlock(t, lease)
		all.Wait()
		if took := time.Since(released); took > 100*time.Millisecond {
			t.Errorf("both processes had the key after %v, want about 30ms: the nodes reserved it for different ones", took)
		}
	})
}

// A waiting process notices a free key within about two seconds, even without a notification. Messages
// get lost, and other programs send none when they release a key, although some store a UUID as this
// library does.
func TestWaitWithoutNotification(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		a, _ := nodes.process(t, redlock.Config{}, 0)
		b, _ := nodes.process(t, redlock.Config{}, 0)
		for _, n := range nodes {
			n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				if cmd == "PUBLISH" {
					c.WriteInt(1)
					return true
				}
				return n.Answer(c, cmd, args...)
			})
		}
		within := func(want time.Duration, release func()) {
			t.Helper()
			var released time.Time
			time.AfterFunc(10*time.Second, func() { released = time.Now(); release() })
			lease := testutil.Lock(t, b, "k")
			if took := time.Since(released); took > want {
				t.Errorf("got the key %v after its release, want %v at most", took, want)
			}
			mustUnlock(t, lease)
		}
		lease := testutil.Lock(t, a, "k")
		within(2100*time.Millisecond, func() { mustUnlock(t, lease) })
		for _, n := range nodes {
			_ = n.Set("k", "6ba7b810-9dad-41d1-80b4-00c04fd430c8")
			n.SetTTL("k", 10*time.Minute)
		}
		within(2100*time.Millisecond, func() {
			for _, n := range nodes {
				n.Del("k")
			}
		})
	})
}

// If the process that a key is reserved for does not claim it, the next one in the queue gets the key
// as soon as the reservation expires.
func TestSecondInQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		holder, _ := nodes.process(t, redlock.Config{}, 0)
		first, links := nodes.process(t, redlock.Config{}, 0)
		second, _ := nodes.process(t, redlock.Config{}, 0)
		lease := testutil.Lock(t, holder, "k")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		got := make(chan time.Time)
		go func() { _, _ = first.Lock(ctx, "k") }()
		time.Sleep(100 * time.Millisecond)
		go func() { testutil.Lock(t, second, "k"); got <- time.Now() }()
		time.Sleep(100 * time.Millisecond)
		for _, link := range links {
			link.SetFault(memory.DropReplies) // it has died, and the nodes do not know that yet
		}
		released := time.Now()
		mustUnlock(t, lease)
		if took := (<-got).Sub(released); took > 210*time.Millisecond {
			t.Errorf("the second process got the key after %v, want 200ms", took)
		}
	})
}

// A released key goes to the waiting process, even if many dead processes are ahead of it.
func TestDeadProcessesInTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		holder, links := nodes.process(t, redlock.Config{}, 0)
		waits, _ := nodes.process(t, redlock.Config{}, 0)
		lease := testutil.Lock(t, holder, "k")
		for i, n := range nodes {
			server := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Dialer(links[i])})
			defer server.Close()
			server.IncrBy(t.Context(), "quorumlock:waiting", 500)
			for dead := range 500 {
				server.ZAdd(t.Context(), "quorumlock:queue:k", redis.Z{Member: dead})
			}
		}
		got := make(chan time.Time)
		go func() { testutil.Lock(t, waits, "k"); got <- time.Now() }()
		time.Sleep(100 * time.Millisecond)
		released := time.Now()
		mustUnlock(t, lease)
		if took := (<-got).Sub(released); took > 10*time.Millisecond {
			t.Errorf("the process that waits got the key after %v", took)
		}
	})
}

// A process that gives up waiting leaves the nodes' queues, even if it cannot reach them at that
// moment.
func TestGivingUpLeavesTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		holder, _ := nodes.process(t, redlock.Config{}, 0)
		waits, links := nodes.process(t, redlock.Config{}, 10*time.Millisecond)
		lease := testutil.Lock(t, holder, "k")
		ctx, giveUp := context.WithCancel(t.Context())
		go func() { _, _ = waits.Lock(ctx, "k") }()
		for ; !nodes[0].Exists("quorumlock:queue:k"); time.Sleep(time.Millisecond) {
		}
		giveUp()
		for _, link := range links { // the nodes learn of it later
			link.SetFault(memory.Cut)
			time.AfterFunc(time.Second, func() { link.SetFault(memory.Healthy) })
		}
		time.Sleep(3 * time.Second)
		mustUnlock(t, lease)
		mustTryLock(t, holder, "k")
	})
}

// Processes that compete for a key take turns, even when every live node is needed for a majority.
func TestTurnsWithoutMinority(t *testing.T) {
	for seed := range uint64(4) {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			random := rand.New(rand.NewPCG(seed, 0))
			var lockers []*redlock.Locker
			for range 4 {
				l := nodes.Locker(redlock.Config{Logger: silent})
				mustUnlock(t, testutil.Lock(t, l, "warm up"))
				lockers = append(lockers, l)
			}
			for i := range 3 {
				nodes.Slow(time.Duration(100+random.IntN(3000))*time.Microsecond, i)
			}
			nodes.Disconnect(0)
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			start := time.Now()
			var all sync.WaitGroup
			for _, l := range lockers {
				all.Go(func() {
					for range 20 {
						lease, err := l.Lock(ctx, "k")
						if err != nil {
							t.Errorf("seed %d: %v", seed, err)
							return
						}
						time.Sleep(time.Millisecond)
						mustUnlock(t, lease)
					}
				})
			}
			all.Wait()
			if took := time.Since(start); took > 3*time.Second { // the votes split repeatedly
				t.Errorf("seed %d: 80 locks took %v", seed, took)
			}
		})
	}
}

// A handoff between processes takes two round trips, with no timer delays. In the first, the release
// reaches the nodes and their notifications reach the next process. The second is that process's grant.
func TestHandOffTakesTwoRoundTrips(t *testing.T) {
	const hold = 5 * time.Millisecond
	for _, trip := range []time.Duration{time.Millisecond, 20 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 5)
			lockers := make([]*redlock.Locker, 4)
			for i := range lockers {
				lockers[i], _ = nodes.process(t, redlock.Config{}, trip/2)
			}
			var mu sync.Mutex
			var acquired []time.Time
			var all sync.WaitGroup
			for _, l := range lockers {
				all.Go(func() {
					for range 30 {
						lease := must(l.Lock(t.Context(), "k"))
						mu.Lock()
						acquired = append(acquired, time.Now())
						mu.Unlock()
						time.Sleep(hold)
						_ = lease.Unlock(t.Context())
					}
				})
			}
			all.Wait()
			var took []time.Duration
			for i := 20; i < 100; i++ { // The earlier turns connect and subscribe.
				took = append(took, acquired[i].Sub(acquired[i-1])-hold)
			}
			// A new holder leaves the wait queues of the nodes that have not granted it the key yet. Rarely,
			// that request holds up its release on a majority.
			slices.Sort(took)
			if took[len(took)-4] > 2*trip || slices.Max(took) > 3*trip {
				t.Errorf("round trips of %v: handoffs took %v", trip, took)
			}
		})
	}
}

// A client with a pattern subscription to all channels, such as a monitoring tool, does not make a dead
// waiter look alive. A released key is not reserved for that waiter.
func TestPatternSubscriberIsNoWaiter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		holder, links := nodes.process(t, redlock.Config{}, 0)
		waiter, _ := nodes.process(t, redlock.Config{}, 0)
		lease := testutil.Lock(t, holder, "k")
		for i, n := range nodes {
			// go-redis resolves a host name, and the resolver must not be used in fake time.
			server := redis.NewClient(&redis.Options{Addr: "127.0.0.1:1", Dialer: n.Dialer(links[i])})
			defer server.Close()
			monitor := server.PSubscribe(t.Context(), "*")
			defer monitor.Close()
			if _, err := monitor.Receive(t.Context()); err != nil {
				t.Fatal(err)
			}
			monitor.Channel() // keeps reading the messages
			server.IncrBy(t.Context(), "quorumlock:waiting", 5)
			for dead := range 5 {
				server.ZAdd(t.Context(), "quorumlock:queue:k", redis.Z{Member: dead})
			}
		}
		got := make(chan time.Time)
		go func() { testutil.Lock(t, waiter, "k"); got <- time.Now() }()
		time.Sleep(100 * time.Millisecond)
		released := time.Now()
		mustUnlock(t, lease)
		if took := (<-got).Sub(released); took > 10*time.Millisecond {
			t.Errorf("the live waiter got the key after %v", took)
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
		testutil.Lock(t, nodes.Locker(redlock.Config{}), "k")
		var all sync.WaitGroup
		for range 200 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			all.Go(func() { _, _ = l.Lock(ctx, "k") })
			time.Sleep(10 * time.Millisecond)
		}
		all.Wait()
		if rounds.Load() > 10 {
			t.Errorf("200 callers asked the nodes %d times in 3s, want about 3", rounds.Load())
		}
	})
}
