package redlock_test

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests that the calls that create or use a ticket report its state accurately.

// The first grant of a lease is late on one node, and is sent a second time only after the other nodes
// have decided the Detach. Only one node of three misses the use of the ticket, so it must not work
// again (R4).
func TestGrantThatIsRepeatedAfterTheDetachRevivesNoTicket(t *testing.T) {
	for _, unlocks := range []bool{false, true} {
		t.Run(fmt.Sprint("UnlockTicket ", unlocks), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 3)
				l, links := nodes.process(t, redlock.Config{}, 0)
				worker, toWorker := nodes.process(t, redlock.Config{}, 0)
				mustUnlock(t, mustLock(t, l, "k"))
				mustUnlock(t, mustLock(t, worker, "k"))
				time.Sleep(10 * time.Second) // After idle time, a ping replaces a silent connection within 250 ms.
				links[0].Slow(2*time.Second, 0)
				time.AfterFunc(time.Millisecond, func() { links[0].Slow(0, 0) })
				ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Hour))
				time.Sleep(time.Second)

				toWorker[2].SetFault(memory.Cut)
				use := func() error {
					if unlocks {
						_, err := worker.UnlockTicket(t.Context(), ticket)
						return err
					}
					lease, err := worker.Resume(t.Context(), ticket)
					if err == nil {
						mustUnlock(t, lease)
					}
					return err
				}
				err := use()
				if errors.Is(err, redlock.ErrNoQuorum) { // The first node never got the ticket, so the third is needed.
					toWorker[2].SetFault(memory.Healthy)
					time.Sleep(time.Second)
					err = use()
				}
				if err != nil {
					t.Fatal("the first use of the ticket: ", err)
				}
				time.Sleep(2 * time.Second) // The first copy of the grant arrives.

				second, _ := nodes.process(t, redlock.Config{}, 0)
				if _, err := second.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
					t.Errorf("the second use of the ticket: got %v, want ErrLost", err)
				}
			})
		})
	}
}

// After an idle period, a grant's deadline allows for the node's clock drift, and so is later than the
// end of the period for which UnlockTicket makes the node refuse that grant (R4).
func TestGrantAfterIdleTimeRevivesNoTicket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, links := nodes.process(t, redlock.Config{}, 0)
		worker, toWorker := nodes.process(t, redlock.Config{}, 0)
		mustUnlock(t, mustLock(t, l, "k"))
		mustUnlock(t, mustLock(t, worker, "k"))
		time.Sleep(14 * time.Second)
		links[0].Slow(3100*time.Millisecond, 0)
		ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Hour))
		toWorker[2].SetFault(memory.Cut)
		must(worker.UnlockTicket(t.Context(), ticket))
		time.Sleep(4 * time.Second)
		second, _ := nodes.process(t, redlock.Config{}, 0)
		if _, err := second.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("the second use of the ticket: got %v, want ErrLost", err)
		}
	})
}

// If Return succeeds, the ticket holds the lock. Here the key expires before the resent release reaches
// the node.
func TestReturnDoesNotSucceedWithoutTheKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		other, _ := nodes.process(t, redlock.Config{}, 0)
		ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Hour))
		lease := must(l.Resume(t.Context(), ticket))
		synctest.Wait()
		nodes[0].SetFault(memory.Cut)
		time.AfterFunc(10500*time.Millisecond, func() { nodes[0].SetFault(memory.Healthy) })
		time.Sleep(6 * time.Second)
		err := lease.Return(t.Context())
		time.Sleep(10 * time.Second)
		if _, rival := other.TryLock(t.Context(), "k"); err == nil && rival == nil {
			t.Error("Return has given the lock back to a ticket of an hour, and another client has the key")
		}
	})
}

// A ticket does not expire while Detach waits for a node.
func TestDetachReturnsNoExpiredTicket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, links := nodes.process(t, redlock.Config{}, 0)
		other, _ := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		synctest.Wait()
		links[1].SetFault(memory.Cut)
		nodes[2].SetFault(memory.Cut)
		time.AfterFunc(5*time.Second, func() { links[1].SetFault(memory.Healthy) })
		ticket, err := lease.DetachFor(t.Context(), 4*time.Second)
		if errors.Is(err, redlock.ErrNoQuorum) {
			return // An error is better than an expired ticket.
		}
		if _, err := other.Resume(t.Context(), ticket); err != nil {
			t.Errorf("a ticket for 4 s, just after Detach has returned it: %v", err)
		}
	})
}

// A Save that panics counts as failed, so the lock goes back to the old ticket.
func TestSaveThatPanicsLeavesTheOldTicket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Hour))
		func() {
			defer func() { _ = recover() }() // as net/http does
			_, _ = l.ExtendTicket(t.Context(), ticket, redlock.Extension{For: time.Hour, Save: func(redlock.Ticket) error { panic("nil map") }})
		}()
		if _, err := l.UnlockTicket(t.Context(), ticket); err != nil {
			t.Errorf("%v; the key stays taken for %v", err, nodes[0].TTL("k"))
		}
	})
}

// Calls that would hand the lock to an expired ticket report that it is lost.
func TestNoSuccessForAnExpiredTicket(t *testing.T) {
	for name, call := range map[string]func(*testing.T, *redlock.Locker, []*memory.Link, string) error{
		"Return": func(t *testing.T, l *redlock.Locker, _ []*memory.Link, ticket string) error {
			lease := must(l.Resume(t.Context(), ticket))
			time.Sleep(5 * time.Second)
			return lease.Return(t.Context())
		},
		"ExtendTicket with a slow Save": func(t *testing.T, l *redlock.Locker, _ []*memory.Link, ticket string) error {
			save := func(redlock.Ticket) error { time.Sleep(5 * time.Second); return nil }
			_, err := l.ExtendTicket(t.Context(), ticket, redlock.Extension{For: 3 * time.Second, Save: save})
			return err
		},
		"UnlockTicket through an outage": func(t *testing.T, l *redlock.Locker, links []*memory.Link, ticket string) error {
			setFault(links, memory.Cut)
			time.AfterFunc(5*time.Second, func() { setFault(links, memory.Healthy) })
			_, err := l.UnlockTicket(t.Context(), ticket)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l, links := startNodes(t, 3).process(t, redlock.Config{}, 0)
				ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), 2*time.Second))
				synctest.Wait()
				if err := call(t, l, links, ticket); !errors.Is(err, redlock.ErrLost) {
					t.Errorf("got %v, want ErrLost", err)
				}
			})
		})
	}
}

// UnlockTicket succeeds if it has released the ticket and only the replies were lost. A second call
// does not.
func TestUnlockTicketWithLostReplies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, links := startNodes(t, 3).process(t, redlock.Config{}, 0)
		ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Hour))
		synctest.Wait()
		setFault(links, memory.DropReplies)
		time.AfterFunc(time.Second, func() { setFault(links, memory.Healthy) })
		if _, err := l.UnlockTicket(t.Context(), ticket); err != nil {
			t.Errorf("the first call: %v", err)
		}
		if _, err := l.UnlockTicket(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("the second call: got %v, want ErrLost", err)
		}
	})
}

// A node comes back just before UnlockTicket would give up, and executes the release that was kept for
// it. The locker also learns the node's settings at that moment, so the call starts over. It must
// recognize its own release instead of reporting that the ticket was already used.
func TestUnlockTicketRecognizesItsEarlierTry(t *testing.T) {
	for outage := 9 * time.Second; outage < 10*time.Second; outage += 100 * time.Millisecond {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 1)
			l, _ := nodes.process(t, redlock.Config{}, 0)
			ticket := must(mustLock(t, l, "k").DetachFor(t.Context(), time.Hour))
			nodes[0].SetFault(memory.Cut)
			time.AfterFunc(outage, func() { nodes[0].SetFault(memory.Healthy) })
			worker, _ := nodes.process(t, redlock.Config{MaxTTL: time.Hour}, time.Millisecond)
			if _, err := worker.UnlockTicket(t.Context(), ticket); errors.Is(err, redlock.ErrLost) {
				t.Errorf("after an outage of %v: %v", outage, err)
			}
		})
	}
}
