package grid

import (
	"fmt"
	"sync"
	"time"
)

// This file adds the cells in which calls overlap so much that most requests are written early, while the
// connection is still waiting for a reply. TestEarlyWrites checks that they are.

func overlapCells() (all []cell) {
	calls := operation{name: "Overlapping calls", play: (*scene).overlap}
	chosen := named("nothing", "connection reset", "restart with data", "backup",
		"refusal for 1.5s", "hang for 1.5s", "packet loss for 1.5s", "dead path for 4s")

	for _, setup := range []setup{
		{name: "70 ms", nodes: 1, rtt: 70 * ms},
		{name: "Plain, 70 ms", nodes: 1, rtt: 70 * ms, cfg: plain},
		{name: "expiry 8 s, 70 ms", nodes: 1, rtt: 70 * ms, cfg: plain, expiry: shortExpiry},
	} {
		for _, event := range chosen {
			all = append(all, cell{calls, event, duringWork, setup})
		}
	}

	for _, setup := range []setup{
		{name: "3 nodes, 70 ms", nodes: 3, rtt: 70 * ms},
		{name: "expiry 15 min, 3 nodes, 70 ms", nodes: 3, rtt: 70 * ms, cfg: plain, expiry: longExpiry},
	} {
		for _, event := range named("connection reset", "one node hangs", "one node restarts empty") {
			all = append(all, cell{calls, event, duringWork, setup})
		}
	}
	return all
}

// overlap tries to lock 50 free keys per second for seven seconds, while the process holds ten others.
func (s *scene) overlap() {
	const length, interval = 7 * time.Second, 20 * ms
	s.start()
	ctx := s.t.Context()

	var calls sync.WaitGroup
	var failed, slow, failedUnlocks, lost tally
	for i := range 10 {
		calls.Go(func() { lost.add(s.holdFor(length, s.client, fmt.Sprint("held/", i), oneTry) != nil) })
	}

	untilEvent := time.Second + s.upTo(time.Second)
	s.happening.Go(func() {
		time.Sleep(untilEvent)
		s.eventMetEarlyWrite = s.networks[0].HasEarlyWrite()
		s.beginEvent()
	})

	for i := range int(length / interval) {
		time.Sleep(s.upTo(2 * interval))
		calls.Go(func() {
			began := time.Now()
			mutex, err := s.lock(ctx, s.client, fmt.Sprint("own/", i), oneTry)
			failed.add(err != nil)
			if err != nil {
				return
			}

			slow.add(time.Since(began) > s.setup.rtt*5/4)
			time.Sleep(50 * ms)
			failedUnlocks.add(mutex.Unlock(ctx) != nil)
		})
	}
	calls.Wait()
	s.happening.Wait()

	s.record("share of calls that fail", failed.share())
	s.record("share of calls that take over 1.25 round trips", slow.share())
	s.record("share of calls whose Unlock fails", failedUnlocks.share())
	s.record("share of leases lost", lost.share())
}
