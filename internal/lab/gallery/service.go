package main

import (
	"context"
	"errors"
	"log"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

const (
	noFencing      = "no-fencing"      // the storage does not check fencing tokens
	ignoresContext = "ignores-context" // the work continues after its context is canceled
	ignoresError   = "ignores-error"   // success is reported even if Do fails
	skipsLock      = "skips-lock"      // the work runs without the lock on ErrNoQuorum
	keepsLeading   = "keeps-leading"   // a leader continues after losing the election
)

var bugs = []string{noFencing, ignoresContext, ignoresError, skipsLock, keepsLeading}

// rest is the pause between two pieces of work, which keeps the services light on CPU.
const rest = 40 * time.Millisecond

// service increments a counter under a lock, and may also elect a leader.
type service struct {
	bug          string
	fixed        bool
	hold, length time.Duration
	wait         time.Duration
	elects       bool
	totalOnly    bool // see storage.check
	storage      storage
}

func (s service) has(bug string) bool { return s.bug == bug && !s.fixed }

// run is one instance of the service.
func (s service) run() error {
	locker, err := redlock.DialEnv(redlock.Config{})
	if err != nil {
		return err
	}
	defer locker.Close()
	running, stop := context.WithTimeout(context.Background(), s.length)
	defer stop()
	var election sync.WaitGroup
	defer election.Wait()
	if s.elects {
		election.Go(func() { s.campaign(running, locker) })
	}
	for ; s.hold > 0 && running.Err() == nil; time.Sleep(rest) {
		err := s.handle(running, locker)
		if err == nil {
			s.storage.update(func(r *record) { r.confirmed++ })
		} else if errors.Is(err, errStale) || errors.Is(err, redlock.ErrLost) {
			log.Print(err)
		}
	}
	return nil
}

// handle serves one request. It returns nil to confirm that the counter was incremented.
func (s service) handle(running context.Context, locker *redlock.Locker) error {
	const key = "orders/42"
	work := func(_ context.Context, lease *redlock.Lease) error {
		return s.increment(lease.Context(context.Background()), lease.Fence()) // finishes during a shutdown
	}
	if s.bug == skipsLock {
		lock := locker.TryLock
		if s.wait > 0 {
			lock = locker.WithMaxWait(s.wait).Lock
		}
		lease, err := lock(running, key)
		if s.has(skipsLock) && errors.Is(err, redlock.ErrNoQuorum) && running.Err() == nil {
			return s.increment(context.Background(), 0)
		}
		if err != nil {
			return err
		}
		return errors.Join(work(running, lease), lease.Unlock(context.Background()))
	}
	err := locker.Do(running, key, work)
	if s.has(ignoresError) && !errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return err
}

// increment reads the counter, works, and writes it back. The ignores-context service and its twin use no
// fencing tokens, which would hide the bug.
func (s service) increment(ctx context.Context, token uint64) error {
	if s.has(noFencing) || s.bug == ignoresContext {
		token = 0
	}
	if s.has(ignoresContext) {
		ctx = context.Background()
	}
	var read uint64
	if err := s.storage.access(token, func(r *record) { read = r.counter }); err != nil {
		return err
	}
	if err := sleep(ctx, s.hold); err != nil {
		return err
	}
	return s.storage.access(token, func(r *record) { r.counter, r.writes = read+1, r.writes+1 })
}

// campaign takes part in the election until running is done.
func (s service) campaign(running context.Context, locker *redlock.Locker) {
	_ = locker.Elect(running, "leader", func(leading context.Context, term uint64) error { // fails when running is done
		if s.has(keepsLeading) {
			leading = running
		}
		// The other services' leaders do nothing, so that each service has only one way to fail.
		for sleep(leading, rest) == nil {
			if s.bug == keepsLeading {
				s.act(term)
			}
		}
		return nil
	})
}

// act does something that only the current leader may do.
func (s service) act(term uint64) {
	s.storage.update(func(r *record) {
		if term < r.term {
			r.deposed++
		}
		r.term = max(r.term, term)
	})
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}
