package main

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// This file tests the advice in migrating.md that needs no other library. See also peers/move_test.go.

// A service that calls Check until it succeeds gets the first restart wait over with before it locks.
func TestCheckStartsTheFirstWait(t *testing.T) {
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

// Like redsync, the guide's configuration rides out a stall of a second, even on the first call.
func TestStartingConfiguration(t *testing.T) {
	t.Parallel()
	wantGuidesCode(t, 0)
	synctest.Test(t, func(t *testing.T) {
		cfg := redlock.Config{Mode: redlock.Plain, NodeTimeout: 2 * time.Second, MaxWait: 5 * time.Second}
		nodes := redlocktest.Start(t, 3)
		locker := nodes.Locker(cfg)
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

// An expiry frees a lock that its holder has forgotten, and Redis keeps the key for as long as it says.
func TestTranslatedExpiry(t *testing.T) {
	t.Parallel()
	addrs, plain := start(t, testbed.Spec{Nodes: 1}).Addrs(), redlock.Config{Mode: redlock.Plain}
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

	locker, err := redlock.New(clients, redlock.Config{Mode: redlock.Plain})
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
	wantGuidesCode(t, 1)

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

// wantGuidesCode checks that this file contains the guide's Go block with the given index.
func wantGuidesCode(t *testing.T, index int) {
	t.Helper()
	code := blocks(read(t, "../docs/migrating.md"), "go")[index]
	tested := strings.ReplaceAll(read(t, "migrating_test.go"), "\n\t\t", "\n")
	if !strings.Contains(tested, code) {
		t.Errorf("no test contains the guide's code:\n%s", code)
	}
}

// The guide's way to fail early waits for a holder, but not for a server.
func TestFailEarly(t *testing.T) {
	t.Parallel()
	ctx, key, d, nodes := t.Context(), "k", time.Minute, start(t, testbed.Spec{Nodes: 1})
	locker := dial(t, nodes.Addrs(), redlock.Config{Mode: redlock.Plain})
	lock(t, locker.WithExpiry(time.Second), key)
	obtain := func() error {
		lease, err := locker.WithExpiry(d).TryLock(ctx, key)
		if errors.Is(err, redlock.ErrHeld) {
			lease, err = locker.WithExpiry(d).Lock(ctx, key)
		}
		_ = lease.Unlock(ctx)
		return err
	}
	wantGuidesCode(t, 2)
	wantErr(t, obtain(), nil)
	wantErr(t, nodes.Nodes()[0].Kill(ctx), nil)
	wantErr(t, obtain(), redlock.ErrNoQuorum)
}

// Holder replaces EXISTS, even in Plain mode.
func TestHolderShowsWhetherAKeyIsLocked(t *testing.T) {
	t.Parallel()
	addrs, plain := start(t, testbed.Spec{Nodes: 1}).Addrs(), redlock.Config{Mode: redlock.Plain}
	lock(t, dial(t, addrs, plain), "locked")
	other := dial(t, addrs, plain)
	for key, want := range map[string]bool{"locked": true, "free": false} {
		if holder, err := other.Holder(t.Context(), key); err != nil || (holder.Name != "") != want {
			t.Errorf("%s: got %+v, %v", key, holder, err)
		}
	}
}

// The last step of a rollout leaves a single server durable, so it still needs no restart wait.
func TestLowerMaxTTLOfOneRedis(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setMaxTTL(shortTTL + time.Second)
	s.nodes = s.machines[:1]
	startEmpty(s.nodes...)
	s.prepareOne(skipped)
	s.exits(0, blocks(read(t, "../docs/migrating.md"), "sh")[1])
	s.wantMaxTTL(shortTTL)
	crash(s.nodes...)
	boot(s.nodes...)
	s.exits(0, "redlock run --no-wait orders/42 -- true")
}
