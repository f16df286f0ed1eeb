package grid

import (
	"context"
	"errors"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// operation is one way in which a program uses a locker.
type operation struct {
	name string
	// run calls [scene.work] while it holds a lock, and returns the first error that the program sees.
	run func(ctx context.Context, s *scene) error
	// prepare, if set, runs before the event can begin.
	prepare func(ctx context.Context, s *scene)
	// play, if set, replaces the whole scene, for an operation that consists of many calls.
	play func(s *scene)
	// timings, if set, are the only times at which an event can begin.
	timings []timing

	plain      bool // it works in Plain mode
	exits      bool // the process exits right after it, whatever the timing
	inRealTime bool // it needs real sockets
	setsUp     bool // it runs on nodes that have not been initialized
}

var operations = []operation{
	{name: "Lock", plain: true, run: func(ctx context.Context, s *scene) error { return s.hold(s.locker.Lock(ctx, s.key)) }},
	{name: "TryLock", plain: true, run: func(ctx context.Context, s *scene) error { return s.hold(s.locker.TryLock(ctx, s.key)) }},
	{name: "Do behind a holder", plain: true, prepare: occupyKey, run: func(ctx context.Context, s *scene) error {
		return s.locker.Do(ctx, s.key, func(ctx context.Context, _ *redlock.Lease) error { return s.work(ctx) })
	}},
	{name: "LockAll", run: func(ctx context.Context, s *scene) error { return s.hold(s.locker.LockAll(ctx, s.key, "second")) }},
	{name: "RLock", run: func(ctx context.Context, s *scene) error { return s.hold(s.locker.RLock(ctx, s.key)) }},
	{name: "Acquire the last slot", prepare: occupySlots, run: func(ctx context.Context, s *scene) error {
		return s.hold(s.locker.Semaphore("semaphore", slots).Acquire(ctx))
	}},
	{name: "Once", plain: true, run: func(ctx context.Context, s *scene) error { return s.locker.Once(ctx, s.key, 3*time.Second, s.work) }},
	{name: "Once an hour", plain: true, run: func(ctx context.Context, s *scene) error { return s.locker.Once(ctx, s.key, 45*time.Minute, s.work) }},
	{name: "Elect", run: elect},
	{name: "Spread", run: spread},
	{name: "Detach", run: detach},
	{name: "Resume", prepare: leaveTicket, run: func(ctx context.Context, s *scene) error { return s.hold(s.locker.Resume(ctx, s.ticket)) }},
	{name: "UnlockTicket", timings: onlyBefore, prepare: leaveTicket, run: func(ctx context.Context, s *scene) error {
		_, err := s.locker.UnlockTicket(ctx, s.ticket)
		return err
	}},
	{name: "Check", plain: true, timings: onlyBefore, run: func(ctx context.Context, s *scene) error {
		_, err := s.locker.Check(ctx)
		return err
	}},
	{name: "Init", timings: onlyBefore, setsUp: true, run: func(ctx context.Context, s *scene) error { return s.locker.SkipRestartWait(ctx) }},
}

// hold works under the lease that a locking call has returned, and unlocks it.
func (s *scene) hold(lease *redlock.Lease, err error) error {
	if err != nil {
		return err
	}
	_ = s.work(lease.Context(context.Background()))
	return lease.Unlock(context.Background())
}

// occupyKey makes another process hold the key for the next two seconds.
func occupyKey(ctx context.Context, s *scene) {
	lease, err := s.other.Lock(ctx, s.key)
	s.must(err)

	hold := s.keys.add(s.key)
	hold.keepFor(2 * time.Second)
	time.AfterFunc(2*time.Second, func() { _ = lease.Unlock(ctx) })
}

const slots = 6

// occupySlots gives all slots of a semaphore but one to tickets, which cost no renewals.
func occupySlots(ctx context.Context, s *scene) {
	semaphore := s.other.Semaphore("semaphore", slots)
	for range slots - 1 {
		lease, err := semaphore.Acquire(ctx)
		s.must(err)
		_, err = lease.DetachFor(ctx, time.Hour)
		s.must(err)
	}
	last, err := semaphore.Acquire(ctx)
	s.must(err)
	s.key = last.Key()
	s.must(last.Unlock(ctx))
}

func leaveTicket(ctx context.Context, s *scene) {
	lease, err := s.other.Lock(ctx, s.key)
	s.must(err)
	s.ticket, err = lease.DetachFor(ctx, time.Hour)
	s.must(err)
}

// elect leads for one term.
func elect(ctx context.Context, s *scene) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	return s.locker.Elect(ctx, s.key, func(ctx context.Context, _ uint64) error {
		if s.work(ctx) != nil {
			stop()
		}
		return nil
	})
}

// spread serves one key, and then shuts down.
func spread(ctx context.Context, s *scene) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	list := func(context.Context) ([]string, error) { return []string{"key"}, nil }
	err := s.locker.Spread(ctx, keyPrefix, list, func(ctx context.Context, _ string) error {
		defer stop()
		return s.work(ctx)
	})
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

func detach(ctx context.Context, s *scene) error {
	lease, err := s.locker.Lock(ctx, s.key)
	if err != nil {
		return err
	}
	_ = s.work(lease.Context(ctx))
	ticket, err := lease.DetachFor(ctx, time.Hour)
	if err == nil {
		// Only a key that nobody can unlock counts as left behind.
		s.happening.Go(func() { _, _ = s.other.UnlockTicket(ctx, ticket) })
	}
	return err
}
