package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

const (
	noFencing        = "no-fencing"         // the storage does not check fencing tokens
	fencesOnlyWrites = "fences-only-writes" // the read does not raise the storage's token
	trustsContext    = "trusts-context"     // the work checks its lease before the write, instead of fencing
	forgetsUnlock    = "forgets-unlock"     // an early return skips Unlock
	ignoresContext   = "ignores-context"    // the work continues after its context is canceled
	ignoresError     = "ignores-error"      // success is reported even if Do fails
	skipsLock        = "skips-lock"         // the work runs without the lock on ErrNoQuorum
	keepsLeading     = "keeps-leading"      // a leader continues after losing the election
	needsEveryNode   = "needs-every-node"   // requests are refused unless all nodes are healthy
	stopsAtError     = "stops-at-error"     // a worker stops for good at its first ErrNoQuorum
	// These are found with -check-held, however brief the work is. So are ignoresContext and skipsLock.
	requestContext = "request-context" // the work uses the request's context instead of the lease's
	keyPerProcess  = "key-per-process" // each process locks a key of its own
	readsEarly     = "reads-early"     // the read precedes the lock
	commitsLate    = "commits-late"    // the write follows the unlock
	outlivesDo     = "outlives-do"     // the work runs in a goroutine that Do does not wait for
)

var bugs = []string{
	noFencing, fencesOnlyWrites, trustsContext, forgetsUnlock, ignoresContext, ignoresError, skipsLock, keepsLeading,
	needsEveryNode, stopsAtError, requestContext, keyPerProcess, readsEarly, commitsLate, outlivesDo,
}

// counterKey is the key that protects the counter.
const counterKey = "orders/42"

// rest is the pause between two pieces of work, which keeps the services light on CPU.
const rest = 40 * time.Millisecond

// service increments a counter under a lock, and may also elect a leader.
type service struct {
	bug          string
	mode         redlock.Mode
	fixed        bool
	hold, length time.Duration
	wait         time.Duration
	count        int
	elects       bool
	unfenced     bool
	totalOnly    bool // see storage.check
	storage      storage
}

func (s service) has(bug string) bool { return s.bug == bug && !s.fixed }

// run is one instance of the service.
func (s service) run() error {
	locker, err := redlock.DialEnv(redlock.Config{Mode: s.mode, MaxWait: 5 * time.Second})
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

	return s.serve(running, stop, locker)
}

// serve handles requests until running is done. It calls stop once it has confirmed enough increments.
func (s service) serve(running context.Context, stop func(), locker *redlock.Locker) error {
	confirmed := 0
	for request := 1; s.hold > 0 && running.Err() == nil; request++ {
		err := s.handle(running, locker, request)
		if err == nil {
			confirmed++
			s.storage.update(func(r *record) { r.confirmed++ })
		}

		if s.has(stopsAtError) && errors.Is(err, redlock.ErrNoQuorum) {
			<-running.Done() // The process stays up.
		}

		if s.count == 0 {
			time.Sleep(rest)
		} else if confirmed == s.count {
			stop()
		}
	}

	if confirmed < s.count {
		return fmt.Errorf("confirmed only %d of %d increments in %v", confirmed, s.count, s.length)
	}
	return nil
}

// handle serves one request. It returns nil to confirm that the counter was incremented.
func (s service) handle(running context.Context, locker *redlock.Locker, request int) error {
	if s.has(needsEveryNode) {
		if health, _ := locker.Check(running); health.Granting() < len(health.Nodes) {
			return errors.New("not ready")
		}
	}

	isInvalid := request%5 == 0
	switch {
	case s.has(readsEarly), s.has(commitsLate), s.has(outlivesDo):
		return s.straddleLock(running, locker)
	case s.bug == forgetsUnlock && isInvalid:
		return s.reject(running, locker)
	case s.bug == skipsLock:
		return s.lockOrSkip(running, locker)
	}

	key := counterKey
	if s.has(keyPerProcess) {
		key += fmt.Sprint("/", os.Getpid())
	}
	err := locker.Do(running, key, func(_ context.Context, lease *redlock.Lease) error {
		return s.work(running, lease)
	})
	logFault(err)
	if s.has(ignoresError) && !errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return err
}

// work increments the counter under a lease.
func (s service) work(running context.Context, lease *redlock.Lease) error {
	if s.has(requestContext) {
		return s.increment(running, lease.Fence())
	}
	return s.increment(lease.Context(context.Background()), lease.Fence()) // finishes during a shutdown
}

// reject returns early from an invalid request. Only the twin unlocks first.
func (s service) reject(running context.Context, locker *redlock.Locker) error {
	lease, err := locker.Lock(running, counterKey)
	logFault(err)
	if err == nil && s.fixed {
		err = lease.Unlock(context.Background())
	}
	return errors.Join(errors.New("invalid request"), err)
}

// lockOrSkip works without the lock during an outage. The twin returns the error instead.
func (s service) lockOrSkip(running context.Context, locker *redlock.Locker) error {
	lock := locker.TryLock
	if s.wait > 0 {
		lock = locker.WithMaxWait(s.wait).Lock
	}

	lease, err := lock(running, counterKey)
	logFault(err)
	if s.has(skipsLock) && errors.Is(err, redlock.ErrNoQuorum) && running.Err() == nil {
		return s.increment(context.Background(), 0)
	}
	if err != nil {
		return err
	}
	return lease.Do(running, func(context.Context, *redlock.Lease) error { return s.work(running, lease) })
}

// straddleLock increments the counter, but does only part of that while it holds the lock.
func (s service) straddleLock(running context.Context, locker *redlock.Locker) (err error) {
	var read uint64
	load := func(r *record) { read = r.counter }
	store := func(r *record) { r.write(read + 1) }
	if s.bug == readsEarly {
		err = s.storage.access(running, 0, load)
	}

	later := func() error { return nil }
	err = errors.Join(err, locker.Do(running, counterKey, func(ctx context.Context, lease *redlock.Lease) error {
		switch s.bug {
		case readsEarly:
			return errors.Join(sleep(ctx, s.hold), s.storage.access(ctx, lease.Fence(), store))
		case commitsLate:
			later = func() error { return s.storage.access(ctx, lease.Fence(), store) }
			return errors.Join(s.storage.access(ctx, lease.Fence(), load), sleep(ctx, s.hold))
		}
		done := make(chan error, 1)
		go func() { done <- s.increment(context.WithoutCancel(ctx), lease.Fence()) }()
		later = func() error { return <-done }
		return nil
	}))
	return errors.Join(err, later())
}

// increment reads the counter, works, and writes it back. The ignores-context service uses no
// fencing tokens, which would hide the bug.
func (s service) increment(ctx context.Context, token uint64) error {
	if s.unfenced || s.has(noFencing) || s.has(trustsContext) || s.has(ignoresContext) {
		token = 0
	}
	if s.has(ignoresContext) {
		ctx = context.Background()
	}
	readToken := token
	if s.has(fencesOnlyWrites) {
		readToken = 0
	}

	var read uint64
	if err := s.storage.access(ctx, readToken, func(r *record) { read = r.counter }); err != nil {
		return err
	}
	if err := sleep(ctx, s.hold); err != nil {
		return err
	}
	if s.bug == trustsContext && redlock.FromContext(ctx).Left() <= 0 {
		return redlock.ErrLost
	}
	return s.storage.access(ctx, token, func(r *record) { r.write(read + 1) })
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

// act does something that only the current leader may do. The twin's storage rejects an earlier term.
func (s service) act(term uint64) {
	s.storage.update(func(r *record) {
		if term < r.term && (s.unfenced || !s.fixed) {
			r.deposed++
		}
		r.term = max(r.term, term)
	})
}

// logFault prints the errors that show an audit what its faults have caused.
func logFault(err error) {
	if errors.Is(err, errStale) || errors.Is(err, redlock.ErrLost) || errors.Is(err, redlock.ErrNoQuorum) {
		log.Print(err)
	}
}

// sleep stands for work that watches ctx. Unlike timing.Sleep, it does not check ctx again once its time is up. That
// check would stop a holder that resumes from a pause, and so hide the bugs.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}
