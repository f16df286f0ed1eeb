package chaos

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/history"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testbed"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
)

// task is what one worker process does. It is the first message that it receives. The worker may be
// of another revision, so the fields of task and message keep their names and meanings.
type task struct {
	Process     int           // from 1
	Clients     []string      // names of actions, one for each client
	FirstClient int           // number of the first of them, over all processes
	Start       time.Duration // of the run, by sharedClock
	testbed.Route
	TTL, MaxTTL time.Duration
	Deployment  string
	Plain       bool
	Storage     string // address of a Redis that is no node, with the counters that the locks protect
	Prefix      string // of every key
	Seed        uint64
	// Slowed: the run sends delays. The last one is added to each round trip of this process.
	Slowed bool
	// Next is for an operator, who has no clients: the nodes that shall be the deployment's.
	Next []string
}

// message is what a worker sends. One field is set.
type message struct {
	Step  string `json:",omitempty"` // of an operator's change
	Ready bool   `json:",omitempty"` // to lock; from an operator: the change is complete
	Left  bool   `json:",omitempty"` // some keys are left, which expire
	// Attempt is sent when the client gets a lease, when that is extended, and when it has ended.
	Attempt *history.Attempt `json:",omitempty"`
	Stall   *history.Stall   `json:",omitempty"`
}

// worker is one process of clients, which share a locker as the goroutines of a service do.
type worker struct {
	task
	pipe    *testbed.Pipe
	locker  *redlock.Locker
	slots   *redlock.Semaphore
	storage *redis.Client
}

// Work does the task that a chaos run sends through pipe, until the run closes it.
func Work(pipe *testbed.Pipe) (err error) {
	w := &worker{pipe: pipe}
	if err := pipe.Receive(&w.task); err != nil {
		return fmt.Errorf("receive the task: %w", err)
	}
	if w.Next != nil {
		return w.operate(context.Background())
	}
	var link *memory.Link
	if w.Slowed {
		link = new(memory.Link)
	}
	if w.locker, err = w.dial(link); err != nil {
		return err
	}
	defer func() {
		if w.locker.Close() != nil { // nodes did not confirm all releases
			err = errors.Join(err, pipe.Send(message{Left: true}))
		}
	}()
	w.slots = w.locker.Semaphore(w.Prefix+"slots", 2)
	w.storage = redis.NewClient(&redis.Options{Addr: w.Storage})
	defer w.storage.Close()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	err = w.locker.Do(ctx, w.Prefix+processName(w.Process), func(context.Context, *redlock.Lease) error {
		return pipe.Send(message{Ready: true}) // now the connections are open
	})
	if err != nil {
		return err
	}
	var clients sync.WaitGroup
	for i, action := range w.Clients {
		number := w.FirstClient + i
		c := &client{worker: w, number: number, random: rand.New(rand.NewPCG(w.Seed, uint64(number)))}
		clients.Go(func() {
			for ctx.Err() == nil {
				actions[action](c, ctx)
			}
		})
	}
	clients.Go(func() { watchStalls(ctx, w.now, w.Process, func(m message) { _ = pipe.Send(m) }) })
	for delay := time.Duration(0); pipe.Receive(&delay) == nil; { // until the run is over
		link.Slow(delay/2, delay)
	}
	stop()
	clients.Wait()
	return nil
}

// sharedClock reads CLOCK_MONOTONIC, which all processes of this machine share: their leases are
// compared by it.
func sharedClock() time.Duration {
	var clock unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &clock) // every Unix has this clock
	return time.Duration(clock.Nano())
}

// watchStalls reports when this process has not run for more than 200 ms, until ctx ends. A node
// whose answers were not read in time counts as dead for a while, so a stall lasts for grace
// longer.
func watchStalls(ctx context.Context, now func() time.Duration, process int, report func(message)) {
	for last := now(); ctx.Err() == nil; last = now() {
		testbed.Sleep(ctx, 50*time.Millisecond)
		if at := now(); at-last > 200*time.Millisecond {
			report(message{Stall: &history.Stall{Process: process, Span: history.Span{From: last, Until: at + grace}}})
		}
	}
}

// dial returns a locker with the run's settings. Its connections pass link, unless that is nil.
func (t task) dial(link *memory.Link) (*redlock.Locker, error) {
	cfg := redlock.Config{Name: processName(t.Process), TTL: t.TTL, MaxTTL: t.MaxTTL, Deployment: t.Deployment, Logger: slog.New(slog.DiscardHandler)}
	if t.Plain {
		cfg.Mode = redlock.Plain
	}
	return t.Route.Dial(link, cfg)
}

func (w *worker) now() time.Duration { return sharedClock() - w.Start }

// client is one goroutine that locks.
type client struct {
	*worker
	number int
	random *rand.Rand
}

// acquire is a call that locks.
type acquire func(ctx context.Context) (*redlock.Lease, error)

// firstActions are those that workers of the first version know.
var firstActions = []string{"short", "long", "set", "slot", "lead", "free", "keep", "turn"}

// fencedActions are those that need fences.
var fencedActions = []string{"set", "slot", "lead", "ticket"}

// actions are what a client can do, again and again until ctx ends.
var actions = map[string]func(*client, context.Context){
	// Shared keys that are held for some milliseconds.
	"short": func(c *client, ctx context.Context) {
		key := c.oneOf("short-1", "short-2")
		c.share(ctx, history.Attempt{Keys: []string{key}}, c.lockTimeout(), c.upTo(30*time.Millisecond), c.key(key))
	},
	// Shared keys that are held for up to five TTLs, so that leases are extended while nodes fail.
	"long": func(c *client, ctx context.Context) {
		key, hold := c.oneOf("long-1", "long-2"), c.TTL/8+c.upTo(c.TTL)
		if c.random.IntN(2) == 0 {
			hold += 2*c.TTL + c.upTo(2*c.TTL)
		}
		c.share(ctx, history.Attempt{Keys: []string{key}}, c.lockTimeout(), hold, c.key(key))
	},
	// Two of three keys at a time.
	"set": func(c *client, ctx context.Context) {
		keys := []string{"set-1", "set-2", "set-3"}
		c.random.Shuffle(3, func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
		c.share(ctx, history.Attempt{Keys: keys[:2]}, c.lockTimeout(), c.upTo(200*time.Millisecond), func(ctx context.Context) (*redlock.Lease, error) {
			return c.locker.LockAll(ctx, c.Prefix+keys[0], c.Prefix+keys[1])
		})
	},
	// A semaphore with two slots.
	"slot": func(c *client, ctx context.Context) {
		c.share(ctx, history.Attempt{Keys: []string{"slots"}, Limit: 2}, c.lockTimeout(), c.upTo(400*time.Millisecond), c.slots.Acquire)
	},
	// Shared keys whose lease comes from a ticket, as in a process that goes on with the lock of
	// another one.
	"ticket": func(c *client, ctx context.Context) {
		key := c.oneOf("long-1", "long-2")
		c.share(ctx, history.Attempt{Keys: []string{key}}, c.lockTimeout(), c.upTo(c.TTL/4), func(ctx context.Context) (*redlock.Lease, error) {
			lease, err := c.locker.Lock(ctx, c.Prefix+key)
			if err != nil {
				return nil, err
			}
			ticket, err := lease.Detach(ctx)
			if err != nil {
				return nil, err
			}
			lease, err = c.locker.Resume(context.WithoutCancel(ctx), ticket)
			if err != nil { // the ticket expires
				_ = c.pipe.Send(message{Left: true})
			}
			return lease, err
		})
	},
	// An election of one client among all processes, who leads for up to five TTLs, and resigns.
	"lead": func(c *client, ctx context.Context) {
		a := history.Attempt{Keys: []string{"leader"}, Wait: true, Called: c.now()}
		_ = c.locker.Elect(ctx, c.Prefix+"leader", func(leading context.Context, _ uint64) error {
			c.use(a, redlock.FromContext(leading), func(a *history.Attempt, lease *redlock.Lease) { c.hold(ctx, a, lease, 5*c.TTL) })
			a.Called = c.now() // after a loss it stands again
			return nil
		})
		if err := ctx.Err(); err != nil && c.now()-a.Called > c.TTL { // a shorter wait shows nothing
			a.Return(c.now(), nil, err)
			c.report(a)
		}
		c.pause(ctx, 5*time.Millisecond)
	},
	// A key of its own, in one round: it shows whether a lock can be had, and how fast.
	"free": func(c *client, ctx context.Context) {
		key := fmt.Sprintf("free-%d-%d", c.number, c.random.IntN(100))
		c.lock(ctx, history.Attempt{Keys: []string{key}, Own: true}, func(ctx context.Context) (*redlock.Lease, error) {
			return c.locker.TryLock(ctx, c.Prefix+key)
		}, nil)
		c.pause(ctx, 15*time.Millisecond)
	},
	// A key of its own that it holds for up to five TTLs: an outage makes it lose the lease.
	"keep": func(c *client, ctx context.Context) {
		key := fmt.Sprintf("kept-%d", c.number)
		c.lock(ctx, history.Attempt{Keys: []string{key}, Own: true, Wait: true}, c.key(key), func(a *history.Attempt, lease *redlock.Lease) {
			c.hold(ctx, a, lease, 5*c.TTL)
		})
	},
	// Many callers at once, as when a service gets its requests back after a stall. Each wants a key
	// of its own.
	"burst": func(c *client, ctx context.Context) {
		var callers sync.WaitGroup
		for i := range 500 {
			key := fmt.Sprintf("burst-%d-%d", c.number, i)
			callers.Go(func() { c.lock(ctx, history.Attempt{Keys: []string{key}, Own: true, Wait: true}, c.key(key), nil) })
		}
		callers.Wait()
		c.pause(ctx, 2*c.TTL)
	},
	// The turns of the demo, slow enough to follow on a terminal.
	"turn": func(c *client, ctx context.Context) {
		c.share(ctx, history.Attempt{Keys: []string{"orders/42"}}, time.Second, 150*time.Millisecond, c.key("orders/42"))
		c.pause(ctx, 200*time.Millisecond)
	},
}

// key returns the call that locks one key.
func (c *client) key(key string) acquire {
	return func(ctx context.Context) (*redlock.Lease, error) { return c.locker.Lock(ctx, c.Prefix+key) }
}

// lockTimeout is for how long a client waits for what it shares. Some give up early.
func (c *client) lockTimeout() time.Duration {
	if c.random.IntN(12) == 0 {
		return c.upTo(c.TTL / 8)
	}
	return 2 * c.TTL
}

// share locks what other clients want too. While it holds the lock, it reads a counter and writes
// it one higher, and does not look whether it still holds the lock, like most programs.
func (c *client) share(ctx context.Context, a history.Attempt, timeout, hold time.Duration, acquire acquire) {
	a.Wait = true
	waiting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c.lock(waiting, a, acquire, func(a *history.Attempt, lease *redlock.Lease) {
		counter := fmt.Sprintf("%s/%d", a.Keys[0], a.Slot)
		value, err := c.count(counter, a.Fence)
		c.hold(ctx, a, lease, hold/2)
		if c.random.IntN(4) == 0 {
			_ = lease.Extend(ctx) // a failure shows when the lease ends
		}
		c.hold(ctx, a, lease, hold/2)
		if err == nil {
			_, _ = c.count(counter, a.Fence, value+1)
		}
	})
	c.pause(ctx, 5*time.Millisecond)
}

// lock calls acquire, uses the lease, and unlocks it also if it was lost, as deferred calls do.
func (c *client) lock(ctx context.Context, a history.Attempt, acquire acquire, work func(*history.Attempt, *redlock.Lease)) {
	a.Called = c.now()
	lease, err := acquire(ctx)
	if err == nil {
		c.use(a, lease, work)
		_ = lease.Unlock(context.WithoutCancel(ctx)) // what it leaves is found at the end
	} else if a.Return(c.now(), nil, err); !errors.Is(ctx.Err(), context.Canceled) || a.Returned-a.Called > c.TTL {
		c.report(a) // at the end of the run, only a caller who has waited for long shows something
	}
}

// use works with a lease that was just returned, and reports that before and after.
func (c *client) use(a history.Attempt, lease *redlock.Lease, work func(*history.Attempt, *redlock.Lease)) {
	a.Return(c.now(), lease, nil)
	if work != nil {
		c.report(a)
		work(&a, lease)
	}
	if a.Ended == 0 {
		a.End(c.now(), lease)
	}
	c.report(a)
}

func (c *client) report(a history.Attempt) {
	a.Client, a.Process = c.number, c.Process
	_ = c.pipe.Send(message{Attempt: &a})
}

// hold waits for d, until the lease is lost, or until ctx ends.
func (c *client) hold(ctx context.Context, a *history.Attempt, lease *redlock.Lease, d time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	for a.Ended == 0 {
		select {
		case <-lease.Done():
			a.End(c.now(), lease)
		case <-ctx.Done():
			return
		case <-time.After(10 * time.Millisecond):
			before := a.Trusted
			// An extended lease is reported, so that it is known if this process is killed.
			if a.Trust(c.now(), lease); a.Trusted > before+c.TTL/8 {
				c.report(*a)
			}
		}
	}
}

// counter returns a counter, after it has written it if there is an argument.
var counter = fencing.NewScript(`if ARGV[1] then
	redis.call('HSET', KEYS[1], 'value', ARGV[1])
	redis.call('HINCRBY', KEYS[1], 'writes', 1)
end
return redis.call('HGET', KEYS[1], 'value') or '0'`)

// fenced ends the name of each counter. Workers of the first version also have counters without
// it, which do not check fences.
const fenced = " fenced"

// count reads or writes the counter of a key, which refuses stale holders, and those without a
// fence.
func (c *client) count(key string, fence uint64, write ...any) (int, error) {
	ctx := context.Background()
	value, err := counter.Run(ctx, c.storage, fence, []string{key + fenced}, write...).Int()
	if errors.Is(err, fencing.ErrStale) {
		c.storage.HIncrBy(ctx, key+fenced, "refused", 1)
	}
	return value, err
}

func (c *client) oneOf(keys ...string) string { return keys[c.random.IntN(len(keys))] }

func (c *client) upTo(d time.Duration) time.Duration { return time.Duration(c.random.Int64N(int64(d))) }

// pause waits for d to 2d, or until ctx ends.
func (c *client) pause(ctx context.Context, d time.Duration) { testbed.Sleep(ctx, d+c.upTo(d)) }
