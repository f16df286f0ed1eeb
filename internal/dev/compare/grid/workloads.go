package grid

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"
)

// This file adds the cells in which a [Client] makes many calls, or one long one. Most of them show what
// a workload costs the servers.

func workloadCells() (all []cell) {
	nothing := named("nothing")[0]
	withoutExpiry := []setup{
		{name: "1 node", nodes: 1, rtt: ms},
		{name: "Plain", nodes: 1, rtt: ms, cfg: plain},
	}

	for _, setup := range slices.Concat(withoutExpiry, portedSetups) {
		for _, workload := range workloads {
			all = append(all, cell{workload, nothing, duringWork, setup})
		}

		if hasExpiry(setup) {
			left := operation{name: "200 locks left to expire", play: (*scene).leaveMany}
			all = append(all, cell{left, nothing, duringWork, setup})
		}

		if setup.cfg.Mode == plain.Mode && setup.nodes == 1 {
			beside := operation{name: "TryLock on a healthy shard", play: (*scene).lockOnTwoShards}
			for _, failure := range shardFailures {
				all = append(all, cell{beside, failure, duringWork, setup})
			}
		}
	}
	return all
}

var workloads = []operation{
	{name: "Wait 1 s for one key", play: func(s *scene) { s.waitInVain(time.Second, 1) }},
	{name: "Wait 30 s for one key", play: func(s *scene) { s.waitInVain(30*time.Second, 1) }},
	{name: "Wait 1 s for 20 keys", play: func(s *scene) { s.waitInVain(time.Second, 20) }},
	{name: "100 locks in a row", play: func(s *scene) { s.lockInARow(untilDone) }},
	{name: "100 tries in a row", play: func(s *scene) { s.lockInARow(oneTry) }},
	{name: "100 tries of a held key", play: (*scene).tryInVain},
	{name: "Hold for 5 s", play: (*scene).holdIdly},
	{name: "4 processes share a key", play: (*scene).shareKey},
}

// waitInVain waits for keys whose holder sends nothing, so that all commands are the waiter's.
func (s *scene) waitInVain(d time.Duration, keys int) {
	s.start()
	ctx, cancel := context.WithTimeout(s.t.Context(), d)
	defer cancel()

	var calls sync.WaitGroup
	for i := range keys {
		key := fmt.Sprint(keyPrefix, i)
		storeForeignLock(s.servers, key)
		calls.Go(func() { s.lockInVain(ctx, key, untilDone) })
	}
	calls.Wait()

	s.recordUsage(" per second", d.Seconds())
}

func (s *scene) tryInVain() {
	const calls = 100
	s.start()
	storeForeignLock(s.servers, s.key)

	began := time.Now()
	for range calls {
		s.lockInVain(s.t.Context(), s.key, oneTry)
	}

	s.record("seconds until all calls end", time.Since(began).Seconds())
	s.recordUsage(" per call", calls)
}

func (s *scene) lockInVain(ctx context.Context, key string, retries Retries) {
	if _, err := s.client.Lock(ctx, key, retries); err == nil {
		s.t.Errorf("%v: acquired a key that was held", s.cell)
	}
}

func (s *scene) lockInARow(retries Retries) {
	const locks = 100
	s.start()

	began := time.Now()
	for i := range locks {
		s.must(s.holdFor(0, s.client, fmt.Sprint(keyPrefix, i), retries))
	}

	s.record("seconds until all calls end", time.Since(began).Seconds())
	s.recordUsage(" per lock", locks)
}

func (s *scene) holdIdly() {
	s.start()
	s.must(s.holdFor(5*time.Second, s.client, s.key, untilDone))
}

// shareKey keeps a key busy. Each process pauses between its locks for as long as it holds them.
func (s *scene) shareKey() {
	const processes, locks, work = 4, 25, 20 * ms
	s.start()

	began := time.Now()
	var all sync.WaitGroup
	for range processes {
		client := s.newClient(s.dialer)
		all.Go(func() {
			for range locks {
				if s.holdFor(work, client, s.key, untilDone) != nil {
					s.record("a call fails", 1)
				}
				time.Sleep(work)
			}
		})
	}
	all.Wait()

	s.record("seconds until all calls end", time.Since(began).Seconds())
	s.recordUsage(" per lock", processes*locks)
}

// leaveMany uses locks to suppress duplicates, and then does nothing.
func (s *scene) leaveMany() {
	const locks, idle = 200, 10 * time.Second
	s.start()

	var calls sync.WaitGroup
	for i := range locks {
		calls.Go(func() {
			if _, err := s.lock(s.t.Context(), s.client, fmt.Sprint(keyPrefix, i), oneTry); err != nil {
				s.record("a call fails", 1)
			}
		})
		time.Sleep(ms)
	}
	calls.Wait()

	s.takeUsage()
	time.Sleep(idle)
	s.recordUsage(" per second", idle.Seconds())
	s.record("number of warnings", float64(s.warnings.Load()))
}

const (
	failedShard     = "failed/" // the prefix of its keys
	shardOutageTime = 12 * time.Second
)

var shardFailures = []event{
	shardFailure("one shard is loading", "LOADING Redis is loading the dataset in memory"),
	shardFailure("one shard is read-only", "READONLY You can't write against a read only replica."),
	shardFailure("one shard is down", "ERR Connection refused"),
}

func shardFailure(name, reply string) event {
	return event{name: name, run: func(s *scene) {
		heal := s.servers[0].FailShard(failedShard, reply)
		time.Sleep(shardOutageTime)
		heal()
	}}
}

// lockOnTwoShards keeps using a failed shard, and records what that does to the keys of a healthy one.
func (s *scene) lockOnTwoShards() {
	const rounds = 60
	s.start()
	ctx := s.t.Context()

	var calls sync.WaitGroup
	var locks, extensions tally
	kept, err := s.lock(ctx, s.client, s.key, oneTry)
	s.must(err)
	calls.Go(func() { _ = s.holdFor(time.Second, s.client, failedShard+"held", oneTry) })
	time.Sleep(500 * ms)

	s.beginEvent()
	for i := range rounds {
		calls.Go(func() { _ = s.holdFor(0, s.client, fmt.Sprint(failedShard, i), oneTry) })
		time.Sleep(s.upTo(2 * shardOutageTime / rounds))
		calls.Go(func() { locks.add(s.holdFor(0, s.client, fmt.Sprint(keyPrefix, i), oneTry) != nil) })

		if hasExpiry(s.setup) && i%10 == 0 {
			extensions.add(kept.Extend(ctx) != nil)
		}
	}
	s.recordCall("ending the lease", time.Now(), kept.Unlock(ctx))
	calls.Wait()
	s.happening.Wait()
	time.Sleep(3 * time.Second) // Rejected releases are still being retried.

	s.record("share of calls that fail", locks.share())
	s.record("share of extensions that fail", extensions.share())
}

// holdFor locks key, and unlocks it after d.
func (s *scene) holdFor(d time.Duration, client Client, key string, retries Retries) error {
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()

	mutex, err := s.lock(ctx, client, key, retries)
	if err != nil {
		return err
	}

	time.Sleep(d)
	return mutex.Unlock(ctx)
}
