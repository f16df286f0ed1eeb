package redlock_test

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

type requestID struct{}

// A context derived from a lease has its own parent's values, and is canceled with that parent or with
// the lease, even when many parents share one cancellation.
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

// ownContext is a custom context that calls into the lease and is not comparable.
type ownContext struct {
	context.Context
	lease *redlock.Lease
	_     []int
}

func (c ownContext) Done() <-chan struct{} { _ = c.lease.Err(); return c.Context.Done() }
func (c ownContext) Err() error            { _ = c.lease.Err(); return c.Context.Err() }
func (c ownContext) Value(key any) any     { _ = c.lease.Err(); return c.Context.Value(key) }

// A parent context may be a caller-defined type that uses the lease. Context, Extend and the end of the
// lease must not deadlock on it. The returned contexts can be used as map keys.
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

// A long-running leader derives a context for each piece of work, and those contexts are garbage
// collected.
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

// short is the configuration for jobs whose keys outlast MaxTTL.
var short = redlock.Config{MaxTTL: time.Second, Logger: silent}

// On an otherwise idle locker, any lease that can be acquired can be renewed, however short its
// TTL is relative to the round trip.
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

// A holder's context is canceled before the next holder in the same process gets the lock.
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

// A node that was too slow to receive a grant does not have the key either, so it can confirm the
// unlock in place of a node that has since failed.
func TestUnlockWithSlowNode(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{NodeTimeout: 5 * time.Second, Logger: silent})
		mustUnlock(t, mustLock(t, l, "k"))
		nodes.Hang(2)
		mustLock(t, l, "other") // its grant is in flight to node 2, so the next one is queued
		lease := mustLock(t, l, "k")
		nodes.Disconnect(1)
		time.AfterFunc(100*time.Millisecond, func() { nodes.Heal(2) })
		mustUnlock(t, lease)
	})
}
