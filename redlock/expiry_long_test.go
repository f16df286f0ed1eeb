package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests Plain leases whose expiry exceeds the TTL.

const longExpiry = 15 * time.Minute

// longScene is a process whose locks have a long expiry. Its faults affect all nodes.
type longScene struct {
	*testing.T
	nodes  distantNodes
	locker *redlock.Locker
	paths  []*bufferingPath
}

func withLongExpiry(t *testing.T, test func(s longScene)) {
	for _, count := range []int{1, 3} {
		withLongExpiryOn(t, count, test)
	}
}

func withLongExpiryOn(t *testing.T, count int, test func(s longScene)) {
	subtestInFakeTime(t, func(t *testing.T) {
		nodes := startNodes(t, count)
		l, paths := nodes.bufferedProcess(t)
		test(longScene{t, nodes, l.WithExpiry(longExpiry), paths})
	})
}

// failFor begins a fault that ends after d.
func (s longScene) failFor(fault memory.Fault, d time.Duration) {
	for _, n := range s.nodes {
		n.SetFault(fault)
		time.AfterFunc(d, func() { n.SetFault(memory.Healthy) })
	}
}

func (s longScene) holdUp(d time.Duration) {
	for _, p := range s.paths {
		p.holdUp(d)
	}
}

// wantKeyFor checks how much longer a majority of the nodes keeps the key "k".
func (s longScene) wantKeyFor(least, most time.Duration) {
	s.Helper()
	var wrong []time.Duration
	for _, n := range s.nodes {
		left := testutil.Client(s, testutil.Options(n.Name, n.Connect)).PTTL(s.Context(), "k").Val()
		if max(left, 0) < least || left > most {
			wrong = append(wrong, left)
		}
	}
	if len(wrong) > len(s.nodes)/2 {
		s.Errorf("the key expires in %v, want %v to %v", wrong, least, most)
	}
}

// A program that gives up during a stall, and exits, does not lock the key for a whole expiry. That holds
// for any stall before the grant, and for one between the two round trips if Close can outlast it.
func TestFailedTryLockLeavesNoExpiry(t *testing.T) {
	for _, c := range []struct{ after, stall time.Duration }{
		{0, 700 * time.Millisecond},
		{0, time.Minute},
		{1200 * time.Microsecond, 4 * time.Second},
	} {
		withLongExpiry(t, func(s longScene) {
			time.AfterFunc(c.after, func() { s.failFor(memory.Hung, c.stall) })
			if err := errorOf(s.locker.TryLock(s.Context(), "k")); !errors.Is(err, redlock.ErrNoQuorum) {
				s.Errorf("%+v: TryLock returned %v", c, err)
			}
			_ = s.locker.Close()

			time.Sleep(c.stall)
			s.wantKeyFor(0, redlock.DefaultTTL)
		})
	}
}

// The first copy of a resent grant arrives after Lock and Unlock have both succeeded.
func TestRetransmittedGrantLeavesNoExpiry(t *testing.T) {
	withLongExpiry(t, func(s longScene) {
		s.holdUp(3 * time.Second)
		mustUnlock(s.T, mustLock(s.T, s.locker, "k"))

		time.Sleep(4 * time.Second)
		s.wantKeyFor(0, redlock.DefaultTTL)
	})
}

// Close delivers the release of a long key even after Unlock has given up on it.
func TestCloseWaitsToReleaseALongKey(t *testing.T) {
	withLongExpiry(t, func(s longScene) {
		lease := mustLock(s.T, s.locker, "k")
		s.failFor(memory.Cut, 2*time.Minute+4*time.Second)
		_ = lease.Unlock(s.Context())

		time.Sleep(2 * time.Minute)
		_ = s.locker.Close()
		time.Sleep(5 * time.Second)
		s.wantKeyFor(0, 0)
	})
}

// A renewal from before ExtendFor does not take back the expiry that ExtendFor has confirmed.
func TestRetransmittedRenewalKeepsTheExpiry(t *testing.T) {
	withLongExpiry(t, func(s longScene) {
		lease := mustLock(s.T, s.locker.WithExpiry(20*time.Second), "k")
		s.holdUp(3 * time.Second)
		time.Sleep(2 * time.Second)
		testutil.Must(s, lease.ExtendFor(s.Context(), longExpiry))
		_ = s.locker.Close()

		time.Sleep(time.Minute)
		s.wantKeyFor(longExpiry-2*time.Minute, longExpiry)
	})
}

// A request that shortens the key may arrive after a later ExtendFor. The lease allows for that only if the
// request went unanswered, and then restores its expiry.
func TestShortenedExpiry(t *testing.T) {
	for _, isLate := range []bool{false, true} {
		withLongExpiry(t, func(s longScene) {
			lease := mustLock(s.T, s.locker, "k")
			time.Sleep(100 * time.Millisecond)
			if isLate {
				s.holdUp(5 * time.Second)
			}
			testutil.Must(s, lease.ExtendFor(s.Context(), time.Minute))
			s.wantKeyFor(55*time.Second, time.Minute)

			testutil.Must(s, lease.ExtendFor(s.Context(), time.Hour))
			if left := lease.Left(); (left < time.Minute) != isLate {
				s.Errorf("late: %t: the lease is valid for %v", isLate, left)
			}

			time.Sleep(10 * time.Second)
			s.wantKeyFor(59*time.Minute, time.Hour)
		})
	}
}

// Renewals do not postpone the expiry of a key whose holder then crashes.
func TestCrashedHoldersKeyEndsAtItsExpiry(t *testing.T) {
	withLongExpiry(t, func(s longScene) {
		mustLock(s.T, s.locker.WithExpiry(time.Minute), "k")
		time.Sleep(30 * time.Second)
		s.wantKeyFor(29*time.Second, 31*time.Second)
	})
}

// A job that ends during an outage counts as done until it is due again, and not until its expiry.
func TestJobWithExpiryIsDueAfterAnOutage(t *testing.T) {
	for _, c := range []struct{ work, outage, left time.Duration }{
		{0, 30 * time.Second, 37 * time.Second},
		{0, 2 * time.Minute, 0},
		{20 * time.Second, 2 * time.Minute, 0},
		{90 * time.Second, 2 * time.Minute, 0},
	} {
		withLongExpiry(t, func(s longScene) {
			recovered := time.After(c.outage + 5*time.Second)
			_ = s.locker.Once(s.Context(), "k", time.Minute, func(context.Context) error {
				s.failFor(memory.Cut, c.outage)
				time.Sleep(c.work)
				return nil
			})

			<-recovered
			s.wantKeyFor(c.left-time.Second, c.left+time.Second)
		})
	}
}

// A lease survives an outage unless its context was taken. Its calls still give up within a TTL.
func TestUnwatchedLeaseSurvivesAnOutage(t *testing.T) {
	for _, fault := range []memory.Fault{memory.Hung, memory.Cut, memory.BlackHole} {
		withLongExpiry(t, func(s longScene) {
			lease, unlocked, watched := mustLock(s.T, s.locker, "k"), mustLock(s.T, s.locker, "a"), mustLock(s.T, s.locker, "b")
			if left := lease.Left(); left < 11*time.Minute || left > 12*time.Minute {
				s.Errorf("the lease is valid for %v", left)
			}
			ctx := watched.Context(s.Context())
			s.failFor(fault, time.Minute)

			time.Sleep(redlock.DefaultTTL)
			if context.Cause(ctx) != redlock.ErrLost {
				s.Error("a holder that is watching was not told")
			}
			for _, call := range []func(context.Context) error{lease.Extend, unlocked.Unlock} {
				began := time.Now()
				if err := call(s.Context()); !errors.Is(err, redlock.ErrNoQuorum) || time.Since(began) > redlock.DefaultTTL {
					s.Errorf("got %v after %v", err, time.Since(began))
				}
			}

			time.Sleep(time.Minute)
			testutil.Must(s, lease.ExtendFor(s.Context(), time.Hour))
			mustUnlock(s.T, lease)
			s.wantKeyFor(0, 0)
		})
	}
}

// lockMany leaves count locks to expire, and returns the last of them.
func (s longScene) lockMany(count int) (last *redlock.Lease) {
	for i := range count {
		last = mustLock(s.T, s.locker, fmt.Sprint("reminder/", i))
	}
	return last
}

// Locks that are left to expire share ten renewals per second, which does not affect other leases.
func TestLocksLeftToExpireShareABudget(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		last := s.lockMany(400)

		// The budget is spent in a burst every second, starting about now. Counting begins between two
		// bursts, because one that waits behind the last lock would be counted too.
		time.Sleep(time.Second / 2)
		if sent := s.paths[0].commandsDuring(func() { time.Sleep(20 * time.Second) }); sent > 200 || sent < 150 {
			s.Errorf("got %d commands in 20 s", sent)
		}

		ctx := last.Context(s.Context()) // It has not been renewed for two TTLs.
		short := mustLock(s.T, s.locker.WithExpiry(redlock.DefaultTTL), "short")
		time.Sleep(redlock.DefaultTTL - time.Millisecond)
		testutil.Must(s, errors.Join(context.Cause(ctx), short.Err()))
	})
}

// A lease that waits long for its next renewal does not keep its own process from a key that was freed.
func TestUnrenewedLeaseDoesNotBlockItsProcess(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		s.lockMany(300)
		time.Sleep(time.Second)
		mustLock(s.T, s.locker, "k")
		s.nodes[0].Del("k")
		mustLock(s.T, s.locker.WithMaxWait(2*time.Second), "k")
	})
}

// A few such leases are restored on restarted nodes, and notice a deleted key within a second.
func TestUnwatchedLeasesSurviveARollingRestart(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		other := s.lockMany(4)
		lease := mustLock(s.T, s.locker, "k")
		for _, n := range s.nodes {
			n.Restart(true)
			time.Sleep(2 * time.Second)
		}
		testutil.Must(s, errors.Join(lease.Err(), other.Err()))
		s.wantKeyFor(longExpiry-7*time.Second, longExpiry)

		for _, n := range s.nodes {
			n.Del("k")
		}
		time.Sleep(time.Second)
		if lease.Err() != redlock.ErrLost {
			s.Errorf("a second after its key was deleted, the lease has %v", lease.Err())
		}
	})
}

// Reaching the expiry is logged only if somebody was watching, but is always reported.
func TestLockLeftToExpireIsNoWarning(t *testing.T) {
	for _, c := range []struct {
		expiry    time.Duration
		leases    int
		isWatched bool
	}{{2 * time.Second, 1, false}, {12 * time.Second, 150, false}, {12 * time.Second, 1, true}} {
		synctest.Test(t, func(t *testing.T) {
			var log logBook
			ends := make(chan error, c.leases)
			observer := &redlock.Observer{Ended: func(_ context.Context, e redlock.Ended) { ends <- e.Err }}
			l, _ := startNodes(t, 1).process(t, redlock.Config{Mode: redlock.Plain, Logger: log.logger(), Observer: observer}, 0)
			lease := longScene{T: t, locker: l.WithExpiry(c.expiry)}.lockMany(c.leases)
			if c.isWatched {
				lease.Done()
			}

			time.Sleep(c.expiry + time.Second)
			if got := log.String(); (got != "") != c.isWatched {
				t.Errorf("%+v: got the log %q", c, got)
			}
			if err := lease.Unlock(t.Context()); !errors.Is(err, redlock.ErrLost) || len(ends) != c.leases || <-ends != redlock.ErrLost {
				t.Errorf("%+v: Unlock returned %v, or the observer was not told", c, err)
			}
		})
	}
}

// A stall right after the grant does not delay Once for longer than it would without an expiry.
func TestJobWithExpiryGivesUpWithinATTL(t *testing.T) {
	withLongExpiry(t, func(s longScene) {
		time.AfterFunc(2200*time.Microsecond, func() { s.failFor(memory.Hung, 2*time.Minute) })
		began := time.Now()
		err := s.locker.Once(s.Context(), "k", time.Hour, emptyJob)
		if took := time.Since(began); !redlock.NotStarted(err) || took > redlock.DefaultMaxTTL {
			s.Errorf("got %v after %v", err, took)
		}
	})
}

// A lease that the budget has not renewed can be extended or unlocked until its expiry, if the nodes have its
// key. It cannot be called valid without asking them, and costs nothing more if it is left to expire.
func TestUnrenewedLeaseLastsUntilItsExpiry(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		const d = 20 * time.Second
		s.locker = s.locker.WithTTL(d / 2).WithExpiry(d)
		s.lockMany(400)
		time.Sleep(200 * time.Millisecond)
		lock := func(key string) *redlock.Lease { return mustLock(s.T, s.locker, key) }
		extended, unlocked, deleted, checked := lock("k"), lock("unlocked"), lock("deleted"), lock("checked")

		time.Sleep(19 * time.Second)
		s.nodes[0].Del("deleted")
		canceled, cancel := context.WithCancel(s.Context())
		cancel()
		if err := extended.Extend(canceled); extended.Left() != 0 || !errors.Is(err, context.Canceled) {
			s.Errorf("got %v, with %v left", err, extended.Left())
		}
		testutil.Must(s, errors.Join(extended.ExtendFor(s.Context(), time.Hour), extended.Err(), unlocked.Unlock(s.Context())))
		for i, err := range []error{deleted.Unlock(s.Context()), checked.Err(), checked.Extend(s.Context())} {
			if !errors.Is(err, redlock.ErrLost) {
				s.Errorf("call %d returned %v", i, err)
			}
		}

		// Only the leases that were renewed within the last TTL have to delete their keys.
		if sent := s.paths[0].commandsDuring(func() { time.Sleep(time.Second) }); sent > 120 {
			s.Errorf("got %d commands at the expiry", sent)
		}
		for i := range 400 {
			if h := must(s.locker.Holder(s.Context(), fmt.Sprint("reminder/", i))); h.Left > 0 {
				s.Fatalf("key %d outlasts its expiry by %v", i, h.Left)
			}
		}
	})
}

// A program that locks and exits leaves the expiry on every node, and not only on the fastest majority.
func TestLockAndCloseStoresTheExpiryEverywhere(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		s.paths[2].Slow(10*time.Millisecond, 0)
		mustLock(s.T, s.locker, "k")
		testutil.Must(s, s.locker.Close())

		s.nodes = s.nodes[2:]
		s.wantKeyFor(longExpiry-time.Second, longExpiry)
	})
}

// Close does not report the end of a job as unrecorded once the nodes have caught up.
func TestCloseKnowsThatAJobsEndWasRecorded(t *testing.T) {
	withLongExpiry(t, func(s longScene) {
		testutil.Must(s, s.locker.Once(s.Context(), "k", 5*time.Minute, func(context.Context) error {
			s.failFor(memory.Cut, time.Minute)
			return nil
		}))
		time.Sleep(2 * time.Minute)
		testutil.Must(s, s.locker.Close())
	})
}

// Close also waits for a minority that has a long key, or two brief outages could add up to a majority.
func TestCloseWaitsForAMinorityWithALongKey(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		lease := mustLock(s.T, s.locker, "k")
		time.Sleep(100 * time.Millisecond)
		s.nodes = s.nodes[:1]
		s.failFor(memory.Cut, time.Second)
		mustUnlock(s.T, lease)

		testutil.Must(s, s.locker.Close())
		s.wantKeyFor(0, 0)
	})
}

// Close does not wait for a dead node that was never sent the expiry.
func TestCloseIgnoresAMinorityWithoutALongKey(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		s.nodes[0].SetFault(memory.Cut)
		mustUnlock(s.T, mustLock(s.T, s.locker, "k"))

		began := time.Now()
		_ = s.locker.Close()
		if took := time.Since(began); took > redlock.DefaultNodeTimeout {
			s.Errorf("Close took %v", took)
		}
	})
}

// A renewal that is still in flight at the expiry does not keep the key for another TTL.
func TestRenewalInFlightAtTheExpiry(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		const d = 20 * time.Second
		s.lockMany(400) // They use up the budget.

		// Stay clear of their renewals, behind which this lease's own would never be sent.
		time.Sleep(500 * time.Millisecond)
		s.paths[0].Slow(50*time.Millisecond, 0)
		lease := mustLock(s.T, s.locker.WithExpiry(d), "k")

		time.Sleep(d - 150*time.Millisecond)
		_ = lease.Extend(s.Context())
		time.Sleep(time.Second)
		s.wantKeyFor(0, 0)
	})
}
