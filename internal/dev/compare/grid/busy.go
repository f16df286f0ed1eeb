package grid

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// This file adds the cells in which a process holds other leases, and its calls overlap.

// traffic is a stream of calls.
type traffic struct {
	name     string
	interval time.Duration // the mean time between calls
	deadline time.Duration
	// contended is set if the calls queue for one key, and two more processes share them. ErrHeld is
	// then a correct result.
	contended bool
	// lock makes one call. No other call uses the key own.
	lock func(l *redlock.Locker, ctx context.Context, own string) (*redlock.Lease, error)
}

var traffics = []traffic{
	{name: "TryLock beside leases", interval: 700 * ms, deadline: patience, lock: (*redlock.Locker).TryLock},
	{name: "Many Locks with a deadline", interval: 50 * ms, deadline: time.Second, lock: (*redlock.Locker).Lock},
	{name: "A queue for LockAll", interval: 10 * ms, deadline: 2 * time.Second, contended: true,
		lock: func(l *redlock.Locker, ctx context.Context, own string) (*redlock.Lease, error) {
			return l.LockAll(ctx, "contended", own)
		}},
}

func busyCells() (all []cell) {
	for _, traffic := range traffics {
		calls := operation{name: traffic.name, play: traffic.play}
		for _, event := range named("nothing", "connection reset", "backup", "hang for 1.5s", "dead path for 4s") {
			for _, rtt := range []time.Duration{20 * ms, 280 * ms} {
				all = append(all, cell{calls, event, duringWork, setup{name: fmt.Sprint(rtt.Milliseconds(), " ms"), nodes: 1, rtt: rtt}})
			}
		}
	}
	return all
}

// play makes calls for ten seconds, while the process holds ten other leases.
func (tr traffic) play(s *scene) {
	s.start()
	var leases []*redlock.Lease
	for i := range 10 {
		leases = append(leases, s.mustLock(fmt.Sprint("held/", i)))
		time.Sleep(s.upTo(500 * ms))
	}
	lockers := []*redlock.Locker{s.locker}
	if tr.contended {
		lockers = append(lockers, s.newLocker(s.dialer), s.newLocker(s.dialer))
	}
	s.happening.Go(func() {
		time.Sleep(time.Second)
		s.beginEvent()
	})
	var calls sync.WaitGroup
	var failed, failedUnlocks atomic.Int64
	count := int(10 * time.Second / tr.interval)
	for i := range count {
		time.Sleep(s.upTo(2 * tr.interval))
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(s.t.Context(), tr.deadline)
			defer cancel()

			own := fmt.Sprint("own/", i)
			hold := s.keys.add(own)
			lease, err := tr.lock(lockers[i%len(lockers)], ctx, own)
			switch {
			case err == nil:
				hold.keepFor(50 * ms)
				time.Sleep(50 * ms)
				if lease.Unlock(s.t.Context()) != nil {
					failedUnlocks.Add(1)
				}
			case !tr.contended || !errors.Is(err, redlock.ErrHeld):
				failed.Add(1)
				s.record("a call fails with "+kindOf(err), 1)
			}
		})
	}
	calls.Wait()
	s.happening.Wait()
	s.record("share of calls that fail", float64(failed.Load())/float64(count))
	s.record("share of calls whose Unlock fails", float64(failedUnlocks.Load())/float64(count))
	s.recordLost(leases)
}
