package redlock_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// A node whose clock runs fast drops the ticket up to a fifth early (A1), so Return cannot rely on
// the whole TTL that the nodes reported.
func TestReturnAllowsForAFastClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		for _, n := range nodes {
			n.SetRate(1.19)
		}
		l, links := nodes.process(t, redlock.Config{}, 0)
		ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), 2*time.Second))
		synctest.Wait() // until every node has the ticket
		lease := must(l.Resume(t.Context(), ticket))
		synctest.Wait()
		links[1].SetFault(memory.Hung)
		links[2].SetFault(memory.Cut)
		time.AfterFunc(2200*time.Millisecond, func() { links[1].SetFault(memory.Healthy) })
		if err := lease.Return(t.Context()); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("Return = %v, want ErrLost: the ticket has expired on the first node", err)
		}
		time.Sleep(time.Minute)
	})
}

// Once the ticket has expired, no reply can make Return succeed, so it stops waiting.
func TestReturnDoesNotWaitForAnExpiredTicket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, links := nodes.process(t, redlock.Config{}, 0)
		links[1].SetFault(memory.Cut)
		ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Second))
		synctest.Wait()
		lease := must(l.Resume(t.Context(), ticket))
		time.Sleep(2 * time.Second)
		links[2].SetFault(memory.Cut)
		time.AfterFunc(time.Second, func() { links[2].SetFault(memory.Healthy) })
		began := time.Now()
		err := lease.Return(t.Context())
		if took := time.Since(began); !errors.Is(err, redlock.ErrLost) || took > redlock.DefaultNodeTimeout {
			t.Errorf("Return = %v after %v, want ErrLost within NodeTimeout", err, took)
		}
	})
}
