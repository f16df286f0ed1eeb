package redlock_test

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests Close while nodes are failing.

// Close gives up on a hung node without panicking. When it closes the connection, its pending release
// rounds retry the node while Close is waiting for its last goroutines.
//
// The test runs in real time, because a bubble fires no timer while a goroutine can run. Run it with
// -race, which shuffles the order of goroutines.
func TestCloseBesideAHungNodeDoesNotPanic(t *testing.T) {
	if testing.Short() {
		t.Skip("Close waits for five seconds of real time")
	}
	t.Parallel()
	const processes, leases = 40, 20
	nodes := startNodes(t, 1)
	var panics atomic.Int64
	var closing sync.WaitGroup
	for p := range processes {
		l, links := nodes.process(t, redlock.Config{}, 0)
		for i := range leases {
			mustLock(t, l, fmt.Sprint(p, "/", i))
		}
		links[0].SetFault(memory.Hung)
		closing.Go(func() {
			defer func() {
				if why := recover(); why != nil && panics.Add(1) == 1 {
					t.Log(why)
				}
			}()
			_ = l.Close()
		})
		time.Sleep(10 * time.Millisecond)
	}
	if closing.Wait(); panics.Load() > 0 {
		t.Errorf("Close has panicked in %d of %d processes", panics.Load(), processes)
	}
}

// A dead node does not count toward the majority that Close waits for, even if it has no key to
// release. Nobody else could acquire the key without the slow node (R9).
func TestCloseBesideADeadNodeWaitsForASlowOne(t *testing.T) {
	for _, fault := range []memory.Fault{memory.Cut, memory.Hung, memory.BlackHole} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 3)
			l, links := nodes.process(t, redlock.Config{}, 0)
			other, _ := nodes.process(t, redlock.Config{}, 0)
			nodes[0].SetFault(fault)
			mustUnlock(t, mustLock(t, l, "the node is found dead"))
			time.Sleep(time.Minute)
			mustLock(t, l, "k")
			synctest.Wait()
			links[1].SetFault(memory.Cut)
			time.AfterFunc(200*time.Millisecond, func() { links[1].SetFault(memory.Healthy) })
			began := time.Now()
			closed := l.Close()
			took := time.Since(began)
			time.Sleep(time.Second)
			if _, err := other.TryLock(t.Context(), "k"); err != nil {
				t.Errorf("fault %v: Close gave up after %v: %v; a second later: %v", fault, took, closed, err)
			}
		})
	}
}
