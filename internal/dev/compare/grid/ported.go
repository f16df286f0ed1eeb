package grid

import (
	"context"
	"time"
)

// This file adds the cells of a program that was written for redsync. Its locks have an expiry, and its
// work does not watch a context. It uses only a [Client], so either library can run it.

const (
	shortExpiry = 8 * time.Second // redsync's default
	longExpiry  = 15 * time.Minute
)

var portedSetups = []setup{
	{name: "expiry 8 s, 1 node", nodes: 1, rtt: ms, cfg: plain, expiry: shortExpiry, meetsAll: true},
	{name: "expiry 8 s, 3 nodes", nodes: 3, rtt: ms, cfg: plain, expiry: shortExpiry},
	{name: "expiry 8 s, 5 nodes", nodes: 5, rtt: ms, cfg: plain, expiry: shortExpiry},
	{name: "expiry 8 s, 30 ms", nodes: 1, rtt: 30 * ms, cfg: plain, expiry: shortExpiry},
	{name: "expiry 15 min, 1 node", nodes: 1, rtt: ms, cfg: plain, expiry: longExpiry, meetsAll: true},
	{name: "expiry 15 min, 3 nodes", nodes: 3, rtt: ms, cfg: plain, expiry: longExpiry},
	{name: "expiry 15 min, 5 nodes", nodes: 5, rtt: ms, cfg: plain, expiry: longExpiry},
	{name: "expiry 15 min, 30 ms", nodes: 1, rtt: 30 * ms, cfg: plain, expiry: longExpiry},
}

var portedOperations = []operation{
	{name: "Lock", plain: true, run: lockAndUnlock(defaultTries)},
	{name: "TryLock", plain: true, timings: onlyBefore, run: lockAndUnlock(oneTry)},
	{name: "TryLock and exit", plain: true, timings: onlyBefore, exits: true, run: lockAndUnlock(oneTry)},
	{name: "Three quick tries", plain: true, timings: onlyBefore, run: lockAndUnlock(quickTries)},
	{name: "Lock behind a holder", plain: true, timings: onlyBefore, prepare: occupyMutex, run: lockAndUnlock(defaultTries)},
	{name: "Lock without work", plain: true, timings: onlyBefore, run: lockWithoutWork},
	{name: "Extend", plain: true, timings: []timing{duringWork, afterWork}, run: extendAndUnlock},
	{name: "Extend and exit", plain: true, timings: []timing{duringWork}, exits: true, run: extendAndLeave},
	{name: "Leave to expire", plain: true, timings: []timing{beforeCall, duringWork, atExit}, run: lockAndLeave},
}

func lockAndUnlock(retries Retries) func(context.Context, *scene) error {
	return func(ctx context.Context, s *scene) error {
		mutex, err := s.lock(ctx, s.client, s.key, retries)
		if err != nil {
			return err
		}

		s.workBlindly(time.Second)
		return mutex.Unlock(ctx)
	}
}

// lockWithoutWork unlocks so soon that a delayed copy of the grant can arrive afterwards.
func lockWithoutWork(ctx context.Context, s *scene) error {
	mutex, err := s.lock(ctx, s.client, s.key, defaultTries)
	if err != nil {
		return err
	}

	s.workBlindly(ms)
	return mutex.Unlock(ctx)
}

func extendAndUnlock(ctx context.Context, s *scene) error {
	mutex, err := s.lock(ctx, s.client, s.key, defaultTries)
	if err != nil {
		return err
	}

	s.workBlindly(time.Second)
	s.extend(ctx, mutex)
	return mutex.Unlock(ctx)
}

// extendAndLeave relies on the new expiry, which a delayed renewal must not take back.
func extendAndLeave(ctx context.Context, s *scene) error {
	mutex, err := s.lock(ctx, s.client, s.key, defaultTries)
	if err != nil {
		return err
	}

	s.workBlindly(min(s.setup.expiry/8, 10*time.Second))
	s.extend(ctx, mutex)
	return nil
}

func lockAndLeave(ctx context.Context, s *scene) error {
	if _, err := s.lock(ctx, s.client, s.key, defaultTries); err != nil {
		return err
	}

	s.workBlindly(time.Second)
	return nil
}

// occupyMutex makes another process hold the key for the next two seconds.
func occupyMutex(ctx context.Context, s *scene) {
	mutex, err := s.lock(ctx, s.newClient(s.healthyDialer), s.key, defaultTries)
	s.must(err)
	time.AfterFunc(2*time.Second, func() { _ = mutex.Unlock(ctx) })
}

// workBlindly is like [scene.work] for work that cannot be canceled. It takes between d and 2d, and then
// outlasts an event that begins during the work.
func (s *scene) workBlindly(d time.Duration) {
	s.recordCall("the call", s.began, nil)
	s.worked = true
	time.Sleep(d + s.upTo(d))

	switch s.timing {
	case duringWork:
		s.beginEvent()
		<-s.eventOver
		time.Sleep(s.upTo(time.Second))
	case afterWork, atExit:
		s.beginEvent()
		time.Sleep(ms)
	}
	s.began = time.Now()
}

func (s *scene) extend(ctx context.Context, mutex Mutex) {
	s.recordCall("Extend", s.began, mutex.Extend(ctx))
	s.began = time.Now()
}
