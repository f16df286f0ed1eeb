package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// wantTicket checks that every node stores a ticket under the key k, with approximately the given
// TTL.
func wantTicket(t *testing.T, nodes site, left time.Duration) {
	t.Helper()
	synctest.Wait()
	for _, n := range nodes {
		if value, _ := n.Get("k"); !strings.HasPrefix(value, "ticket ") || (n.TTL("k")-left).Abs() > time.Minute {
			t.Errorf("%s has %q for %v, want a ticket for %v", n.Name, value, n.TTL("k"), left)
		}
	}
}

// holdersCalls lists every operation that a ticket's holder can perform.
var holdersCalls = map[string]func(t *testing.T, l *redlock.Locker, ticket string) error{
	"Resume": func(t *testing.T, l *redlock.Locker, ticket string) error {
		_, err := l.Resume(t.Context(), ticket)
		return err
	},
	"ExtendTicket": func(t *testing.T, l *redlock.Locker, ticket string) error {
		_, err := l.ExtendTicket(t.Context(), ticket, redlock.Extension{})
		return err
	},
	"UnlockTicket": func(t *testing.T, l *redlock.Locker, ticket string) error {
		_, err := l.UnlockTicket(t.Context(), ticket)
		return err
	},
}

// A ticket can be used once, even with surrounding whitespace, while the nodes grant no new locks. Only
// a restart wait delays it, and only when it is resumed as a lease.
func TestTicketWhileNodesGrantNothing(t *testing.T) {
	for trouble, begin := range map[string]func(*memory.Node){
		"restart wait": func(n *memory.Node) { n.Restart(false) },
		"full memory":  func(n *memory.Node) { n.SetFull(true) },
	} {
		for name, call := range holdersCalls {
			t.Run(trouble+"/"+name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					nodes := startNodes(t, 3)
					first, _ := nodes.process(t, redlock.Config{}, 0)
					ticket := ticketFor(t, first)
					for _, n := range nodes {
						begin(n)
					}
					l, _ := nodes.process(t, redlock.Config{}, 0)
					if _, err := l.TryLock(t.Context(), "other"); !errors.Is(err, redlock.ErrNoQuorum) {
						t.Fatalf("a new lock: got %v", err)
					}
					began := time.Now()
					if err := call(t, l, " "+ticket+"\r\n"); err != nil {
						t.Error(err)
					}
					want := time.Duration(0)
					if trouble == "restart wait" && name != "UnlockTicket" {
						want = redlock.DefaultMaxTTL * 6 / 5
					}
					if waited := time.Since(began).Round(time.Second); waited != want {
						t.Errorf("it has waited for %v, want %v", waited, want)
					}
					time.Sleep(redlock.DefaultMaxTTL * 6 / 5)
					for name, again := range holdersCalls {
						if err := again(t, l, ticket); !errors.Is(err, redlock.ErrLost) {
							t.Errorf("%s afterwards: got %v", name, err)
						}
					}
				})
			})
		}
	}
}

// A Resume that gives up during a restart wait reports why it waited, and leaves the ticket unchanged.
func TestResumeGivesUpInRestartWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		var reasons []string
		observer := &redlock.Observer{Waiting: func(_ context.Context, w redlock.Waiting) { reasons = append(reasons, w.Err.Error()) }}
		l, _ := nodes.process(t, redlock.Config{Observer: observer}, 0)
		ticket := ticketFor(t, l)
		nodes[0].Restart(false)
		nodes[1].Restart(false)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if _, err := l.Resume(ctx, ticket); !errors.Is(err, redlock.ErrNoQuorum) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Resume = %v, want ErrNoQuorum and DeadlineExceeded", err)
		}
		if len(reasons) != 1 || !strings.Contains(reasons[0], `resume "k"`) || !strings.Contains(reasons[0], "grants locks in 36s") {
			t.Errorf("got the reasons %q", reasons)
		}
		wantTicket(t, nodes, 72*time.Minute)
		if _, err := l.Resume(t.Context(), ticket); err != nil {
			t.Error(err)
		}
	})
}

// One node has missed a ticket, and another fails during the Resume. The ticket keeps its lock and its
// expiry.
func TestFailedResumeKeepsTheLock(t *testing.T) {
	for _, fault := range []memory.Fault{memory.Cut, memory.Hung, memory.DropReplies} {
		for _, name := range []string{"Resume", "ExtendTicket"} {
			t.Run(fmt.Sprint(name, "/", fault), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					nodes := startNodes(t, 3)
					first, _ := nodes.process(t, redlock.Config{}, 0)
					l, _ := nodes.process(t, redlock.Config{}, 0)
					ticket := ticketFor(t, first)
					mustUnlock(t, testutil.Lock(t, l, "warm up"))
					nodes[2].Del("k")
					nodes[1].SetFault(fault)
					if err := holdersCalls[name](t, l, ticket); !errors.Is(err, redlock.ErrNoQuorum) || errors.Is(err, redlock.ErrLost) {
						t.Errorf("using the ticket = %v, want ErrNoQuorum without ErrLost", err)
					}
					nodes[1].SetFault(memory.Healthy)
					time.Sleep(time.Minute)
					wantTicket(t, nodes[:2], 71*time.Minute)
					if err := holdersCalls[name](t, l, ticket); err != nil {
						t.Errorf("on healthy nodes: %v", err)
					}
				})
			})
		}
	}
}

// Three callers with one ticket split the votes. One of them gets the lease.
func TestResumesAtTheSameMoment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		var lockers []*redlock.Locker
		for near := range nodes {
			l, links := nodes.process(t, redlock.Config{}, 5*time.Millisecond)
			links[near].Slow(time.Millisecond, 0)
			mustUnlock(t, testutil.Lock(t, l, "warm up"))
			lockers = append(lockers, l)
		}
		ticket := ticketFor(t, lockers[0])
		time.Sleep(time.Second)
		var leases atomic.Int64
		var all sync.WaitGroup
		for _, l := range lockers {
			all.Go(func() {
				if _, err := l.Resume(t.Context(), ticket); err == nil {
					leases.Add(1)
				}
			})
		}
		all.Wait()
		if leases.Load() != 1 {
			t.Errorf("got %d leases", leases.Load())
		}
	})
}

// A resumed lease has its own TTL. Return restores the ticket's lock and its expiry.
func TestReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{NoRenew: true}, 0)
		ticket := ticketFor(t, l)
		lease := mustResume(t, l, ticket)
		synctest.Wait()
		if got := nodes[0].TTL("k"); got != lease.TTL() {
			t.Errorf("a node keeps the key of the lease for %v", got)
		}
		if err := lease.Return(t.Context()); err != nil || lease.Err() == nil {
			t.Errorf("got %v, and %v from the lease", err, lease.Err())
		}
		wantTicket(t, nodes, 72*time.Minute)
		testutil.Must(t, errorOf(l.UnlockTicket(t.Context(), ticket)))
		mustTryLock(t, l, "k")
	})
}

// ExtendTicket shortens a lock only if allowed to, keeps the holder's name, and changes nothing if the
// new ticket cannot be saved.
func TestExtendTicket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		named, _ := nodes.process(t, redlock.Config{Name: "pipeline 7"}, 0)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		last := redlock.Ticket{Text: ticketFor(t, named)}
		full := errors.New("the disk is full")
		_, err := l.ExtendTicket(t.Context(), last.Text, redlock.Extension{For: 5 * time.Hour, Save: func(redlock.Ticket) error { return full }})
		if err != full {
			t.Errorf("ExtendTicket = %v, want Save's error, unwrapped", err)
		}
		wantTicket(t, nodes, 72*time.Minute)
		for _, c := range []struct {
			e    redlock.Extension
			want time.Duration
		}{
			{redlock.Extension{For: 10 * time.Minute}, time.Hour},
			{redlock.Extension{For: 2 * time.Hour}, 2 * time.Hour},
			{redlock.Extension{For: 30 * time.Minute, Shorten: true}, 30 * time.Minute},
		} {
			next, err := l.ExtendTicket(t.Context(), last.Text, c.e)
			if err != nil || next.Left.Round(time.Second) != c.want || next.Fence <= last.Fence {
				t.Fatalf("ExtendTicket(%+v) = %+v, %v, want the row's Left, a larger Fence than before, and nil", c.e, next, err)
			}
			wantTicket(t, nodes, c.want*6/5)
			last = next
		}
		time.Sleep(20 * time.Minute)
		if _, err := l.TryLock(t.Context(), "k"); !strings.Contains(fmt.Sprint(err), "held by a ticket of pipeline 7,") {
			t.Errorf("TryLock = %v, want an error that says `held by a ticket of pipeline 7,`", err)
		}
	})
}

// A client that the nodes refuse does not unlock a ticket.
func TestUnlockTicketWithOtherSettings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		ticket := ticketFor(t, l)
		stranger, _ := nodes.process(t, redlock.Config{Deployment: "other"}, 0)
		if _, err := stranger.UnlockTicket(t.Context(), ticket); !strings.Contains(fmt.Sprint(err), "set up for Deployment") {
			t.Errorf("UnlockTicket = %v, want an error that says `set up for Deployment`", err)
		}
		wantTicket(t, nodes, 72*time.Minute)
	})
}

// A resumed lease also takes over the nodes that Resume did not reach, which still store the ticket.
func TestResumedLeaseTakesAllNodes(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		ticket, err := testutil.Lock(t, l, "k").DetachFor(t.Context(), time.Hour)
		time.Sleep(time.Second)
		nodes.Disconnect(2)
		resumed, lost := l.Resume(t.Context(), ticket)
		nodes.Heal(2)
		if err != nil || lost != nil {
			t.Fatal(err, lost)
		}
		time.Sleep(resumed.TTL())
		if owners := nodes.Owners("k"); owners[resumed.Owner()] != 3 {
			t.Errorf("the nodes have %v, want three times %s", owners, resumed.Owner())
		}
	})
}

// A ticket that was extended while a node was down is valid on that node too.
func TestRenewedTicketWithOldNode(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		ticket, err := testutil.Lock(t, l, "k").DetachFor(t.Context(), time.Hour)
		for _, away := range []int{2, 1, 0} {
			time.Sleep(time.Second)
			nodes.Disconnect(away)
			lease, lost := l.Resume(t.Context(), ticket)
			if err != nil || lost != nil {
				t.Fatal(err, lost)
			}
			ticket, err = lease.DetachFor(t.Context(), time.Hour)
			nodes.Heal(away)
		}
	})
}

// An expired ticket is reported as lost, even if the semaphore's limit has changed since.
func TestResumeAfterAnotherLimit(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		for range 10 { // the slots are random
			s, _ := l.Semaphore("s", 2).TryAcquire(t.Context())
			ticket := must(s.Detach(t.Context()))
			time.Sleep(20 * time.Second)
			other, _ := l.Semaphore("s", 3).TryAcquire(t.Context())
			if _, err := l.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
				t.Errorf("got %v want ErrLost", err)
			}
			mustUnlock(t, other)
			time.Sleep(time.Second)
		}
	})
}

// Two nodes execute a call, but their replies are lost. The process exits immediately.
func TestCloseGivesTheTicketBack(t *testing.T) {
	for _, name := range []string{"Resume", "ExtendTicket"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := startNodes(t, 3)
				first, _ := nodes.process(t, redlock.Config{}, 0)
				l, links := nodes.process(t, redlock.Config{}, 10*time.Millisecond)
				ticket := ticketFor(t, first)
				mustUnlock(t, testutil.Lock(t, l, "warm up"))
				time.Sleep(100 * time.Millisecond)
				setFault := func(f memory.Fault) {
					links[0].SetFault(f)
					links[1].SetFault(f)
				}
				setFault(memory.DropReplies)
				time.AfterFunc(50*time.Millisecond, func() { setFault(memory.BlackHole) })
				if err := holdersCalls[name](t, l, ticket); !errors.Is(err, redlock.ErrNoQuorum) {
					t.Errorf("using the ticket = %v, want ErrNoQuorum", err)
				}
				time.AfterFunc(3*time.Second, func() { setFault(memory.Healthy) })
				_ = l.Close() // it waits for a majority, not for both
				if err := holdersCalls[name](t, first, ticket); err != nil {
					t.Errorf("with the old ticket: %v", err)
				}
			})
		})
	}
}

// A process creates a ticket and exits before its connection to a distant node is open.
func TestCloseBringsTheTicketToFarNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		nodes.process(t, redlock.Config{}, 0)
		nodes[1].Slow(75*time.Millisecond, 150*time.Millisecond)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		testutil.Must(t, errorOf(testutil.Lock(t, l, "k").DetachFor(t.Context(), time.Hour)))
		if err := l.Close(); err != nil {
			t.Error(err)
		}
		wantTicket(t, nodes, 72*time.Minute)
	})
}

// The only node that responds has missed an extension, and has little time left. The ticket keeps its
// longer expiry.
func TestFailedResumeKeepsTheLongerTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		ticket := ticketFor(t, l)
		nodes[2].SetTTL("k", 2*time.Minute)
		nodes[0].SetFault(memory.DropReplies)
		nodes[1].SetFault(memory.DropReplies)
		if _, err := l.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrNoQuorum) {
			t.Errorf("Resume = %v, want ErrNoQuorum", err)
		}
		nodes[0].SetFault(memory.Healthy)
		nodes[1].SetFault(memory.Healthy)
		time.Sleep(5 * time.Second)
		wantTicket(t, nodes[:2], 72*time.Minute)
	})
}

// The process shuts down while it saves the new ticket, and that fails.
func TestCloseWhileTicketIsSaved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		first, _ := nodes.process(t, redlock.Config{}, 0)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		ticket := ticketFor(t, first)
		var closing sync.WaitGroup
		errShutdown := errors.New("shutdown")
		save := func(redlock.Ticket) error {
			closing.Go(func() { _ = l.Close() })
			time.Sleep(time.Second)
			return errShutdown
		}
		if _, err := l.ExtendTicket(t.Context(), ticket, redlock.Extension{Save: save}); !errors.Is(err, errShutdown) {
			t.Errorf("ExtendTicket = %v, want Save's error", err)
		}
		closing.Wait()
		if _, err := first.Resume(t.Context(), ticket); err != nil {
			t.Errorf("with the old ticket: %v", err)
		}
	})
}

// A node whose clock runs fast drops the ticket up to a fifth early (A1), so Return cannot rely on
// the whole TTL that the nodes reported.
func TestReturnAllowsForAFastClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		for _, n := range nodes {
			n.SetRate(1.19)
		}
		l, links := nodes.process(t, redlock.Config{}, 0)
		ticket := must(testutil.Lock(t, l, "k").DetachFor(t.Context(), 2*time.Second))
		synctest.Wait() // until every node has the ticket
		lease := mustResume(t, l, ticket)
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
		ticket := must(testutil.Lock(t, l, "k").DetachFor(t.Context(), time.Second))
		synctest.Wait()
		lease := mustResume(t, l, ticket)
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

// If the nodes hang between its two steps, ExtendTicket takes about one more TTL, and the old ticket stays valid.
func TestExtendTicketGivesUpHalfway(t *testing.T) {
	const rtt, ttl = 100 * time.Millisecond, redlock.DefaultTTL
	synctest.Test(t, func(t *testing.T) {
		l, links := startNodes(t, 3).process(t, redlock.Config{}, rtt)
		ticket := must(testutil.Lock(t, l, "k").DetachFor(t.Context(), time.Hour))
		time.Sleep(2 * rtt)
		time.AfterFunc(rtt*5/4, func() { setFault(links, memory.Hung) })

		began := time.Now()
		_, err := l.ExtendTicket(t.Context(), ticket, redlock.Extension{})
		if took := time.Since(began); !errors.Is(err, redlock.ErrNoQuorum) || took < ttl/2 || took > rtt+ttl {
			t.Errorf("got %v after %v, want ErrNoQuorum after most of a TTL", err, took)
		}

		setFault(links, memory.Healthy)
		time.Sleep(ttl)
		mustUnlock(t, mustResume(t, l, ticket))
	})
}

// A node that missed a ticket's use still has it. That is no proof that UnlockTicket has freed the key.
func TestUnlockOfAUsedTicketWithANodeDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		first, toFirst := nodes.process(t, redlock.Config{}, 0)
		used := ticketFor(t, first)
		toFirst[2].SetFault(memory.Cut)
		must(first.ExtendTicket(t.Context(), used, redlock.Extension{For: time.Hour}))

		second, toSecond := nodes.process(t, redlock.Config{}, 0)
		toSecond[0].SetFault(memory.Cut)
		if _, err := second.UnlockTicket(t.Context(), used); !errors.Is(err, redlock.ErrNoQuorum) {
			t.Errorf("UnlockTicket = %v, want ErrNoQuorum", err)
		}

		toSecond[0].SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		if _, err := second.UnlockTicket(t.Context(), used); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("UnlockTicket with all nodes up = %v, want ErrLost", err)
		}
	})
}

// Once a majority has shown that a ticket is gone, the slower nodes are not blamed.
func TestUnlockOfAnExpiredTicketBlamesNoNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, links := startNodes(t, 5).process(t, redlock.Config{}, 0)
		ticket := ticketFor(t, l)
		time.Sleep(2 * time.Hour)
		delayAnswers(links[3:], 10*time.Millisecond)

		_, err := l.UnlockTicket(t.Context(), ticket)
		if !errors.Is(err, redlock.ErrLost) || strings.Contains(err.Error(), "no answer") {
			t.Errorf("UnlockTicket = %v, want ErrLost that blames no node", err)
		}
	})
}

// ErrLost tells the caller to discard its ticket or lease, so the end of another lease must not match it.
func TestContextOfALostLeaseLosesNothingElse(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		ctx := testutil.Lock(t, l.WithExpiry(time.Second), "leader").Context(t.Context())
		ticket, lease := ticketFor(t, l), testutil.Lock(t, l, "other")
		spreader := must(l.NewSpreader(redlock.SpreadConfig{Prefix: "t/", List: listOf("a"), Serve: func(context.Context, string) error { return nil }}))
		<-ctx.Done()

		for name, err := range map[string]error{
			"Resume":       errorOf(l.Resume(ctx, ticket)),
			"ExtendTicket": errorOf(l.ExtendTicket(ctx, ticket, redlock.Extension{})),
			"UnlockTicket": errorOf(l.UnlockTicket(ctx, ticket)),
			"Extend":       lease.Extend(ctx),
			"ExtendFor":    lease.ExtendFor(ctx, time.Hour),
			"Spreader.Do":  spreader.Do(ctx, "a", emptyJob),
		} {
			if errors.Is(err, redlock.ErrLost) || !errors.Is(err, ctx.Err()) {
				t.Errorf("%s = %v, want the context's error, and not ErrLost", name, err)
			}
		}
		testutil.Must(t, errors.Join(lease.Err(), errorOf(l.UnlockTicket(t.Context(), ticket))))
	})
}
