package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Locks that are left to expire share ten renewals per second, which does not affect other leases.
func TestLocksLeftToExpireShareABudget(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		last := s.leaveToExpire(400)

		// The budget is spent in a burst every second, starting about now. Counting begins between two
		// bursts, because one that waits behind the last lock would be counted too.
		time.Sleep(time.Second / 2)
		if sent := s.paths[0].commandsDuring(func() { time.Sleep(20 * time.Second) }); sent > 200 || sent < 150 {
			s.Errorf("got %d commands in 20 s", sent)
		}

		ctx := last.Context(s.Context()) // It has not been renewed for two TTLs.
		short := testutil.Lock(s, s.locker.WithExpiry(redlock.DefaultTTL), "short")
		time.Sleep(redlock.DefaultTTL - time.Millisecond)
		testutil.Must(s, errors.Join(context.Cause(ctx), short.Err()))
	})
}

// A permit is freed if no lease is waiting for it, so the budget recovers after a busy period.
func TestBudgetFreesUnusedPermits(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		busy := holdEvenly(s.T, s.locker, 20)
		time.Sleep(3 * time.Second) // Their renewals use every permit.
		for _, lease := range busy {
			mustUnlock(s.T, lease)
		}
		time.Sleep(2 * time.Second)

		testutil.Lock(s, s.locker, "k")
		time.Sleep(time.Second / 2) // The expiry has been stored.
		if sent := s.paths[0].commandsDuring(func() { time.Sleep(10 * time.Second) }); sent < 9 {
			s.Errorf("got %d commands in 10 s, want a renewal every second", sent)
		}
	})
}

// A lease that waits long for its next renewal does not keep its own process from a key that was freed.
func TestUnrenewedLeaseDoesNotBlockItsProcess(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		s.leaveToExpire(300)
		time.Sleep(time.Second)
		testutil.Lock(s, s.locker, "k")
		s.nodes[0].Del("k")
		testutil.Lock(s, s.locker.WithMaxWait(2*time.Second), "k")
	})
}

// A few such leases are restored on restarted nodes, and notice a deleted key within a second.
func TestUnwatchedLeasesSurviveARollingRestart(t *testing.T) {
	withLongExpiryOn(t, 3, func(s longScene) {
		other := s.leaveToExpire(4)
		lease := testutil.Lock(s, s.locker, "k")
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

// A lease that the budget has not renewed can be extended or unlocked until its expiry, if the nodes have its
// key. It cannot be called valid without asking them, and costs nothing more if it is left to expire.
func TestUnrenewedLeaseLastsUntilItsExpiry(t *testing.T) {
	withLongExpiryOn(t, 1, func(s longScene) {
		const d = 20 * time.Second
		s.locker = s.locker.WithTTL(d / 2).WithExpiry(d)
		s.leaveToExpire(400)
		time.Sleep(200 * time.Millisecond)
		lock := func(key string) *redlock.Lease { return testutil.Lock(s, s.locker, key) }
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
