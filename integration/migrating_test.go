package main

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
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

// Both replacements for an expiry free a lock that its holder has forgotten.
func TestTranslatedExpiry(t *testing.T) {
	t.Parallel()
	addrs := start(t, testbed.Spec{Nodes: 1}).Addrs()
	for key, cfg := range map[string]redlock.Config{
		"MaxHold": {MaxHold: time.Second},
		"NoRenew": {NoRenew: true, TTL: time.Second, MaxTTL: time.Hour},
	} {
		cfg.Mode = redlock.Plain
		forgotten := lock(t, dial(t, addrs, cfg), key)
		lock(t, dial(t, addrs, cfg), key)
		wantErr(t, forgotten.Unlock(t.Context()), redlock.ErrLost)
	}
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
