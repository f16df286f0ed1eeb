package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// This file tests the advice in migrating.md that needs no other library. See also peers/move_test.go.

// The guide's code before the rollout is the code in this file.
func TestCodeOfTheMigration(t *testing.T) {
	guide, _, _ := strings.Cut(read(t, "../docs/migrating.md"), "\n## Roll it out\n")
	tested := normalize(read(t, "migrating_test.go"))
	code := blocks(guide, "go")
	for _, block := range code {
		if !strings.Contains(tested, normalize(block)) {
			t.Errorf("no test contains the guide's code:\n%s", block)
		}
	}
	if len(code) != 4 {
		t.Errorf("got %d blocks of Go, want a configuration, a renewal loop and two ways to retry", len(code))
	}
}

func withRenewal(ctx context.Context, locker *redlock.Locker, key string, d, every time.Duration, work func(context.Context) error) error {
	return locker.WithExpiry(d).Do(ctx, key, func(ctx context.Context, lease *redlock.Lease) error {
		go func() {
			ticks := time.Tick(every)
			for {
				select {
				case <-ticks:
					// A failed renewal is retried in the background. If the lease is lost, ctx is canceled.
					_ = lease.ExtendFor(context.WithoutCancel(ctx), d)
				case <-lease.Done():
					return
				}
			}
		}()

		return work(ctx) // must stop when ctx is canceled
	})
}

func lockWithRetries(ctx context.Context, locker *redlock.Locker, key string, d time.Duration, n int, delay time.Duration) (*redlock.Lease, error) {
	lease, err := locker.WithExpiry(d).TryLock(ctx, key)
	for try := 1; try < n && err != nil && ctx.Err() == nil; try++ {
		select {
		case <-time.After(delay):
		case <-ctx.Done(): // TryLock reports the error.
		}
		lease, err = locker.WithExpiry(d).TryLock(ctx, key)
	}
	return lease, err
}

func lockOrFailEarly(ctx context.Context, locker *redlock.Locker, key string, d time.Duration) (*redlock.Lease, error) {
	lease, err := locker.WithExpiry(d).TryLock(ctx, key)
	if errors.Is(err, redlock.ErrHeld) {
		lease, err = locker.WithExpiry(d).Lock(ctx, key)
	}
	return lease, err
}

// renewing returns the guide's renewal loop as a snippet.
func renewing(d, every time.Duration) snippet {
	return func(ctx context.Context, locker *redlock.Locker, work workFunc) error {
		return withRenewal(ctx, locker, "leader", d, every, work)
	}
}

// The renewal loop never has two leaders, for any expiry and interval, and wherever between two ticks a fault
// begins. If the interval is at most half the expiry, the leader stays in office until the fault.
func TestRenewalLoop(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	for _, d := range []time.Duration{100 * time.Millisecond, time.Second, 8 * time.Second, 10 * time.Second, 30 * time.Second, time.Minute} {
		for _, every := range []time.Duration{d / 10, d / 2, d * 9 / 10, d, 2 * d} {
			for _, phase := range []time.Duration{every / 20, every * 19 / 20} {
				t.Run(fmt.Sprintf("expiry=%v,every=%v,phase=%v", d, every, phase), func(t *testing.T) {
					if d != 8*time.Second || every == d/10 {
						testutil.Long(t)
					}
					eachFault(t, bothModes, func(t *testing.T, c *contest, fault func()) {
						c.start(renewing(d, every))
						time.Sleep(max(d, every) + every + phase)
						if every <= d/2 {
							c.wantOneTerm()
						}

						fault()
						time.Sleep(2 * d)
						c.nodes.Heal()
						c.wantNewTerm(2 * d)
						c.wantNoOverlap()
					})
				})
			}
		}
	}
}

// The loop rides out a short outage, even if a tick falls into it. After a long one, it reports ErrLost.
func TestRenewalLoopThroughAnOutage(t *testing.T) {
	t.Parallel()
	for _, mode := range bothModes {
		for outage, want := range map[time.Duration]error{5 * time.Second: nil, 10 * time.Second: redlock.ErrLost} {
			synctest.Test(t, func(t *testing.T) {
				nodes := redlocktest.Start(t, 3)
				locker := nodes.Locker(redlock.Config{Mode: mode})
				err := withRenewal(t.Context(), locker, "leader", 30*time.Second, 10*time.Second, func(ctx context.Context) error {
					time.Sleep(8 * time.Second)
					nodes.Disconnect()
					time.Sleep(outage)
					nodes.Heal()
					timing.Sleep(ctx, time.Minute)
					return nil
				})
				wantErr(t, err, want)
			})
		}
	}
}

// Work that takes a while to shut down keeps its lock until it returns.
func TestRenewalLoopDuringAShutdown(t *testing.T) {
	t.Parallel()
	for _, mode := range bothModes {
		synctest.Test(t, func(t *testing.T) {
			c := newContest(t, mode)
			ctx, cancel := context.WithCancel(t.Context())
			err := withRenewal(ctx, c.first, "leader", 8*time.Second, 4*time.Second, func(context.Context) error {
				cancel()
				time.Sleep(20 * time.Second)
				_, err := c.rival.TryLock(t.Context(), "leader")
				return err
			})
			wantErr(t, err, redlock.ErrHeld)
			unlock(t, lock(t, c.rival, "leader"))
		})
	}
}

// However long its expiry, a Fenced key is free after an outage of one TTL. A Plain key stays locked.
func TestOutageBesideALongExpiry(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	for _, test := range []struct {
		mode   redlock.Mode
		outage time.Duration
		rival  error
	}{
		{redlock.Fenced, 5 * time.Second, redlock.ErrHeld},
		{redlock.Fenced, 10 * time.Second, nil},
		{redlock.Plain, 10 * time.Minute, redlock.ErrHeld},
	} {
		t.Run(fmt.Sprint(test.mode, "/", test.outage), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newContest(t, test.mode)
				lease := lock(t, c.first.WithExpiry(time.Hour), "k")
				time.Sleep(3 * time.Second)

				c.nodes.Disconnect()
				time.Sleep(test.outage)
				c.nodes.Heal()
				_, err := c.rival.WithMaxWait(15*time.Second).Lock(t.Context(), "k")
				wantErr(t, err, test.rival)
				if isHeld := lease.Err() == nil; isHeld != (test.rival != nil) {
					t.Errorf("the lease reports %v, although the rival got %v", lease.Err(), err)
				}
			})
		})
	}
}

// In place of WithSetNXOnExtend, a lease restores its key while a majority has it. Otherwise it is lost, and
// the holder can lock again.
func TestKeyThatNodesHaveLost(t *testing.T) {
	t.Parallel()
	for _, mode := range bothModes {
		for _, test := range []struct {
			nodes    int
			restarts [][]int
			want     error
		}{
			{3, [][]int{{0}, {1}, {2}}, nil},
			{3, [][]int{{0, 1}}, redlock.ErrLost},
			{1, [][]int{{0}}, redlock.ErrLost},
		} {
			t.Run(fmt.Sprint(mode, "/", test.nodes, test.restarts), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					nodes := redlocktest.Start(t, test.nodes)
					locker := nodes.Locker(redlock.Config{Mode: mode, MaxWait: time.Minute})
					lead := func(work workFunc) error { return renewing(8*time.Second, 4*time.Second)(t.Context(), locker, work) }

					wantErr(t, lead(func(ctx context.Context) error {
						synctest.Wait() // The lock needs only a majority, so its last grant may still be in flight.
						for _, empty := range test.restarts {
							nodes.Forget(empty...)
							timing.Sleep(ctx, 10*time.Second)
						}
						return nil
					}), test.want)
					wantErr(t, lead(func(context.Context) error { return nil }), nil)
				})
			})
		}
	}
}

// Closing the Redis client leaves the locker's connections open, and closing the locker closes them.
func TestCloseTheLockerWithTheClient(t *testing.T) {
	t.Parallel()
	server := start(t, testbed.Spec{Nodes: 1}).Nodes()[0]
	connections := func() int {
		return strings.Count(ask(t, server, "CLIENT", "LIST", "TYPE", "normal").(string), " db=1 ")
	}

	client := redis.NewClient(&redis.Options{Addr: server.Origin, DB: 1})
	locker, err := redlock.NewUniversal(client, redlock.Config{Mode: redlock.Plain, NodeTimeout: usual.NodeTimeout})
	if err != nil {
		t.Fatal(err)
	}
	forgotten := lock(t, locker.WithExpiry(time.Hour), "forgotten")

	wantErr(t, client.Close(), nil)
	unlock(t, lock(t, locker, "k"))
	if connections() == 0 {
		t.Error("closing the client has closed the locker's connections")
	}

	wantErr(t, locker.Close(), nil)
	for began := time.Now(); connections() > 0; time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > patience {
			t.Fatal("the locker's connections are still open after Close")
		}
	}
	wantErr(t, forgotten.Unlock(t.Context()), redlock.ErrUnlocked, "locked until its expiry")
}

// A service that calls Check until it succeeds gets the first restart wait over with before it locks.
func TestCheckStartsTheFirstWait(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	locker := dial(t, start(t, testbed.Spec{Nodes: 1}).Addrs(), brief)
	_, err := locker.Check(t.Context())
	wantErr(t, err, redlock.ErrNoQuorum, "new")
	for began := time.Now(); err != nil && time.Since(began) < patience; time.Sleep(100 * time.Millisecond) {
		_, err = locker.Check(t.Context())
	}
	_, err = locker.TryLock(t.Context(), "orders/42")
	wantErr(t, err, nil)
}

func startingConfiguration() redlock.Config {
	cfg := redlock.Config{Mode: redlock.Plain, NodeTimeout: 2 * time.Second, MaxWait: 5 * time.Second}
	return cfg
}

// Like redsync, the guide's configuration rides out a stall of a second, even on the first call.
func TestStartingConfiguration(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		locker := nodes.Locker(startingConfiguration())
		stall := func() {
			nodes.Hang()
			time.AfterFunc(time.Second, func() { nodes.Heal() })
		}

		for _, d := range []time.Duration{5 * time.Second, 8 * time.Second, time.Hour} {
			stall()
			lease, err := locker.WithExpiry(d).TryLock(t.Context(), "k")
			wantErr(t, err, nil)
			stall()
			wantErr(t, lease.ExtendFor(t.Context(), d), nil)
			stall()
			unlock(t, lease)
		}
	})
}

// While Redis refuses connections, only a longer MaxWait outlasts the 17 s for which redsync keeps trying. The retry
// loop outlasts a quick restart, although a single TryLock or ExtendFor fails at once.
func TestStartingConfigurationInAnOutage(t *testing.T) {
	t.Parallel()
	const d = 8 * time.Second
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 1)
		locker := nodes.Locker(startingConfiguration()).WithExpiry(d)
		refuseFor := func(outage time.Duration) {
			nodes.Disconnect()
			time.AfterFunc(outage, func() { nodes.Heal() })
		}

		lease := lock(t, locker, "held")
		refuseFor(2 * time.Second)
		began := time.Now()
		_, err := locker.TryLock(t.Context(), "a")
		wantErr(t, err, redlock.ErrNoQuorum)
		wantErr(t, lease.ExtendFor(t.Context(), time.Minute), redlock.ErrNoQuorum)
		if took := time.Since(began); took > 0 {
			t.Errorf("TryLock and ExtendFor took %v to fail", took)
		}
		_, err = lockWithRetries(t.Context(), locker, "a", d, 8, 500*time.Millisecond)
		wantErr(t, err, nil)

		time.Sleep(2 * d) // The failed renewal is retried, so the key outlasts its first expiry.
		_, err = nodes.Locker(startingConfiguration()).TryLock(t.Context(), "held")
		wantErr(t, err, redlock.ErrHeld)

		refuseFor(9 * time.Second)
		_, err = locker.Lock(t.Context(), "b")
		wantErr(t, err, redlock.ErrNoQuorum)
		time.Sleep(time.Minute)

		refuseFor(17 * time.Second)
		_, err = locker.WithMaxWait(20*time.Second).Lock(t.Context(), "b")
		wantErr(t, err, nil)
	})
}

// With the guide's NodeTimeout, Close waits 20 s for a hung Redis. Package redlock tests the limit of 34 s.
func TestStartingConfigurationDelaysClose(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 1)
		locker := nodes.Locker(startingConfiguration())
		lease := lock(t, locker.WithExpiry(time.Hour), "k")
		nodes.Hang()
		wantErr(t, lease.Unlock(t.Context()), redlock.ErrNoQuorum)

		began := time.Now()
		err := locker.Close()
		if took := time.Since(began).Round(time.Second); err == nil || took != 20*time.Second {
			t.Errorf("got %v after %v, want an error after 20s", err, took)
		}
	})
}

// A hand-written lock and this library exclude each other, whatever the former's value and expiry.
func TestBesideAHandWrittenLock(t *testing.T) {
	t.Parallel()
	for _, d := range []time.Duration{8 * time.Second, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			client := nodes.Clients()[0]
			locker := nodes.Locker(startingConfiguration()).WithExpiry(d)

			wantErr(t, client.SetNX(t.Context(), "k", "1", d).Err(), nil)
			_, err := locker.TryLock(t.Context(), "k")
			wantErr(t, err, redlock.ErrHeld)

			time.AfterFunc(time.Second, func() { client.Del(t.Context(), "k") })
			lock(t, locker, "k")
			if client.SetNX(t.Context(), "k", "1", d).Val() {
				t.Error("SET NX has acquired a key that is held")
			}
		})
	}
}

// An expiry frees a lock that its holder has forgotten, and Redis keeps the key for as long as it says.
func TestTranslatedExpiry(t *testing.T) {
	t.Parallel()
	addrs := start(t, testbed.Spec{Nodes: 1}).Addrs()
	plain := redlock.Config{Mode: redlock.Plain, NodeTimeout: usual.NodeTimeout}
	forgotten := lock(t, dial(t, addrs, plain).WithExpiry(time.Second), "k")
	other := dial(t, addrs, plain)
	lease := lock(t, other, "k")
	wantErr(t, forgotten.Unlock(t.Context()), redlock.ErrLost)
	wantErr(t, lease.ExtendFor(t.Context(), time.Hour), nil)
	if holder, err := other.Holder(t.Context(), "k"); err != nil || holder.Left < time.Hour-patience {
		t.Errorf("got %+v and %v, want an hour", holder, err)
	}
}

// A lock that is left to expire outlasts Close only in Plain mode, and then until its expiry.
func TestLockLeftToExpire(t *testing.T) {
	t.Parallel()
	for mode, beforeExpiry := range map[redlock.Mode]error{redlock.Plain: redlock.ErrHeld, redlock.Fenced: nil} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			lockAndExit := func() error {
				locker := nodes.Locker(redlock.Config{Mode: mode})
				defer locker.Close()
				_, err := locker.WithExpiry(time.Minute).TryLock(t.Context(), "k")
				return err
			}

			wantErr(t, lockAndExit(), nil)
			time.Sleep(59 * time.Second)
			wantErr(t, lockAndExit(), beforeExpiry)
			time.Sleep(2 * time.Second)
			wantErr(t, lockAndExit(), nil)
		})
	}
}

// A UniversalClient for a single master is a *redis.Client, so a slice of them can form a quorum.
func TestUniversalClientPerMaster(t *testing.T) {
	t.Parallel()
	bed := start(t, testbed.Spec{Nodes: 3})
	var clients []*redis.Client
	for _, addr := range bed.Addrs() {
		client := redis.NewUniversalClient(&redis.UniversalOptions{Addrs: []string{addr}})
		defer client.Close()
		clients = append(clients, client.(*redis.Client))
	}
	wantErr(t, bed.Nodes()[0].Kill(t.Context()), nil)

	locker, err := redlock.New(clients, redlock.Config{Mode: redlock.Plain, NodeTimeout: usual.NodeTimeout})
	if err != nil {
		t.Fatal(err)
	}
	defer locker.Close()
	unlock(t, lock(t, locker, "k"))
}

// The guide's loop acquires a free key on a distant server, whereas a MaxWait as long as its delays fails.
func TestQuickRetries(t *testing.T) {
	t.Parallel()
	const (
		key   = "k"
		d     = 8 * time.Second
		n     = 3
		delay = 10 * time.Millisecond
	)
	retry := func(ctx context.Context, locker *redlock.Locker) (*redlock.Lease, error) {
		return lockWithRetries(ctx, locker, key, d, n, delay)
	}

	for _, mode := range []redlock.Mode{redlock.Plain, redlock.Fenced} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			locker := nodes.Locker(redlock.Config{Mode: mode})
			rival := nodes.Locker(redlock.Config{Mode: mode})
			nodes.Slow(30 * time.Millisecond)

			_, err := retry(t.Context(), locker)
			wantErr(t, err, nil)
			_, err = retry(t.Context(), rival)
			wantErr(t, err, redlock.ErrHeld)

			ctx, cancel := context.WithCancel(t.Context())
			cancel()
			began := time.Now()
			_, err = retry(ctx, rival)
			wantErr(t, err, context.Canceled)
			if took := time.Since(began); took >= delay {
				t.Errorf("with a canceled context, the loop took %v", took)
			}

			_, err = locker.WithMaxWait((n-1)*delay).Lock(t.Context(), "free")
			wantErr(t, err, context.DeadlineExceeded)
		})
	}
}

// With either translation of Obtain's unlimited retries, Lock outwaits the MaxWait of the guide's configuration.
func TestWaitLikeObtain(t *testing.T) {
	t.Parallel()
	const d = 30 * time.Second
	for maxWait, want := range map[time.Duration]error{5 * time.Second: redlock.ErrHeld, 0: nil, d: nil} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			cfg := redlock.Config{Mode: redlock.Plain, MaxWait: 5 * time.Second}
			lock(t, nodes.Locker(cfg).WithExpiry(12*time.Second), "k")

			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := nodes.Locker(cfg).WithMaxWait(maxWait).WithExpiry(d).Lock(ctx, "k")
			wantErr(t, err, want)
		})
	}
}

// The guide's way to fail early waits for a holder, but not for a server.
func TestFailEarly(t *testing.T) {
	t.Parallel()
	ctx, key, d, nodes := t.Context(), "k", time.Minute, start(t, testbed.Spec{Nodes: 1})
	locker := dial(t, nodes.Addrs(), redlock.Config{Mode: redlock.Plain, NodeTimeout: usual.NodeTimeout})
	lock(t, locker.WithExpiry(time.Second), key)
	obtain := func() error {
		lease, err := lockOrFailEarly(ctx, locker, key, d)
		_ = lease.Unlock(ctx)
		return err
	}
	wantErr(t, obtain(), nil)
	wantErr(t, nodes.Nodes()[0].Kill(ctx), nil)
	wantErr(t, obtain(), redlock.ErrNoQuorum)
}

// A password from a credentials provider reaches the locker's next connection. If the application replaces its
// client instead, the locker keeps the old password, and fails once it has to reconnect.
func TestRotatingCredentials(t *testing.T) {
	t.Parallel()
	server := start(t, testbed.Spec{Nodes: 1}).Nodes()[0]
	var password atomic.Value
	rotate := func(next string) {
		ask(t, server, "ACL", "SETUSER", "locks", "on", "resetpass", ">"+next, "~*", "&*", "+@all")
		password.Store(next)
	}
	lockerFor := func(options *redis.Options) *redlock.Locker {
		options.Addr = server.Origin
		client := redis.NewClient(options)
		t.Cleanup(func() { _ = client.Close() })
		locker, err := redlock.NewUniversal(client, redlock.Config{Mode: redlock.Plain, NodeTimeout: usual.NodeTimeout, MaxWait: patience})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = locker.Close() })
		return locker
	}

	rotate("first")
	fixed := lockerFor(&redis.Options{Username: "locks", Password: "first"})
	providers := []*redlock.Locker{
		lockerFor(&redis.Options{CredentialsProvider: func() (string, string) { return "locks", password.Load().(string) }}),
		lockerFor(&redis.Options{CredentialsProviderContext: func(context.Context) (string, string, error) {
			return "locks", password.Load().(string), nil
		}}),
	}
	for _, locker := range append(providers, fixed) {
		unlock(t, lock(t, locker, "k"))
	}

	rotate("second")
	unlock(t, lock(t, fixed, "k")) // Its connection is still authenticated.

	ask(t, server, "CLIENT", "KILL", "USER", "locks")
	for _, locker := range providers {
		unlock(t, lock(t, locker, "k"))
	}
	_, err := fixed.Lock(t.Context(), "k")
	wantErr(t, err, redlock.ErrNoQuorum, "WRONGPASS")
}

// A wrapper that assigns the result of every TryLock to its field forgets the lease that it holds, and the key
// stays locked. One that stores only a successful result can unlock.
func TestReusedMutex(t *testing.T) {
	t.Parallel()
	for storesFailures, want := range map[bool]error{true: redlock.ErrHeld, false: nil} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			locker := nodes.Locker(startingConfiguration()).WithExpiry(8 * time.Second)

			var held *redlock.Lease
			for range 2 {
				lease, err := locker.TryLock(t.Context(), "k")
				if err == nil || storesFailures {
					held = lease
				}
			}
			_ = held.Unlock(t.Context())

			_, err := nodes.Locker(startingConfiguration()).TryLock(t.Context(), "k")
			wantErr(t, err, want)
		})
	}
}

// Holder replaces EXISTS, even in Plain mode.
func TestHolderShowsWhetherAKeyIsLocked(t *testing.T) {
	t.Parallel()
	addrs := start(t, testbed.Spec{Nodes: 1}).Addrs()
	plain := redlock.Config{Mode: redlock.Plain, NodeTimeout: usual.NodeTimeout}
	lock(t, dial(t, addrs, plain), "locked")
	other := dial(t, addrs, plain)
	for key, want := range map[string]bool{"locked": true, "free": false} {
		if holder, err := other.Holder(t.Context(), key); err != nil || (holder.Name != "") != want {
			t.Errorf("%s: got %+v, %v", key, holder, err)
		}
	}
}

// The last step of the move to Fenced mode leaves a single server durable, so it still needs no restart wait.
func TestLowerMaxTTLOfOneRedis(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setMaxTTL(shortTTL + time.Second)
	s.nodes = s.machines[:1]
	startEmpty(s.nodes...)
	s.prepareOne("redlock init --new")
	s.exits(0, blocks(read(t, "../docs/migrating.md"), "sh")[0])
	s.wantMaxTTL(shortTTL)
	crash(s.nodes...)
	boot(s.nodes...)
	s.exits(0, "redlock run --no-wait orders/42 -- true")
}
