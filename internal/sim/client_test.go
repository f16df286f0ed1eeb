package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/history"
	"github.com/quorumlock/quorumlock/redlock"
)

// client is a goroutine of a process that locks, holds and unlocks. It records what it sees, and
// checks at once what can be seen only then.
type client struct {
	*world
	id      int
	process *atomic.Pointer[process]
	r       *rand.Rand
}

// work goes on until ctx ends.
func (c *client) work(ctx context.Context) {
	for {
		mean := 100 * time.Millisecond
		if c.calm.Load() {
			mean = 2 * time.Second
		}
		if !pause(ctx, exponential(c.r, mean)) {
			return
		}
		limited, cancel := c.patience(ctx, time.Second)
		c.lock(limited, c.process.Load())
		cancel()
	}
}

// patience returns a context that ends after a while, by a deadline or by a cancel.
func (c *client) patience(ctx context.Context, mean time.Duration) (context.Context, context.CancelFunc) {
	after := exponential(c.r, mean)
	if c.r.IntN(2) == 0 {
		return context.WithTimeout(ctx, after)
	}
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(after, cancel)
	return ctx, func() { timer.Stop(); cancel() }
}

// lock makes one call of those that lock.
func (c *client) lock(ctx context.Context, p *process) {
	l, ttl, key := p.locker, p.cfg.TTL, keys[max(0, c.r.IntN(4)-1)]
	if c.r.IntN(8) == 0 {
		ttl = (ttl/2 + time.Duration(c.r.Int64N(int64(ttl/2)))).Truncate(time.Millisecond)
		l = l.WithTTL(ttl)
	}
	a := history.Attempt{Client: c.id, Process: p.id, Keys: []string{key}, Wait: true, Called: c.now()}
	var lease *redlock.Lease
	var err error
	kind := c.r.IntN(16)
	if c.plain {
		kind %= 8
	}
	if c.elects {
		kind = 8
	}
	switch kind {
	case 0, 1:
		a.Wait = false
		lease, err = l.TryLock(ctx, key)
	case 2, 3:
		err = l.Do(ctx, key, func(ctx context.Context, lease *redlock.Lease) error {
			c.hold(p, &a, lease, ttl)
			if lease.Err() != nil && pause(ctx, 1) {
				c.broken("the context of Do goes on after its lease: %v", lease.Err())
			}
			return nil
		})
	case 8:
		c.lead(ctx, l, a)
		return
	case 9:
		c.once(ctx, p, l)
		return
	case 10:
		a.Keys = c.set()
		lease, err = l.LockAll(ctx, a.Keys...)
	case 11:
		a.Keys, a.Wait = c.set(), false
		lease, err = l.TryLockAll(ctx, a.Keys...)
	case 12:
		a.Keys, a.Limit, ttl = []string{"slots"}, slots, p.cfg.TTL
		lease, err = p.semaphore.Acquire(ctx)
	case 13:
		a.Keys, a.Limit, ttl, a.Wait = []string{"slots"}, slots, p.cfg.TTL, false
		lease, err = p.semaphore.TryAcquire(ctx)
	default:
		lease, err = l.Lock(ctx, key)
	}
	// Connections that open late have a time of their own, and the nodes are asked again when votes
	// are split.
	if took := c.now() - a.Called; !a.Wait && a.Limit == 0 && took > 10*p.cfg.NodeTimeout {
		c.broken("a call that does not wait took %v with a NodeTimeout of %v", took, p.cfg.NodeTimeout)
	}
	switch {
	case lease != nil:
		c.hold(p, &a, lease, ttl)
		switch end := c.r.IntN(8); {
		case c.plain || end > 1:
			c.unlock(p, lease)
		case end == 0:
			p.hasTickets.Store(true)
			c.passOn(&a, lease)
		default:
			c.keepTicket(p, &a, lease)
		}
	case a.Owner == "": // Do did not call its function either
		a.Return(c.now(), nil, err)
		c.refused(ctx, &a, err)
	}
	c.history.Add(a)
}

// set returns two of the keys.
func (c *client) set() []string {
	i := c.r.IntN(len(keys))
	return []string{keys[i], keys[(i+1)%len(keys)]}
}

// refused checks the error of a call that returned no lease.
func (c *client) refused(ctx context.Context, a *history.Attempt, err error) {
	c.count(&c.tally.refusals)
	kinds := 0
	for _, target := range []error{redlock.ErrHeld, redlock.ErrNoQuorum, redlock.ErrExpired, redlock.ErrClosed} {
		if errors.Is(err, target) {
			kinds++
		}
	}
	over := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	switch {
	case kinds != 1:
		c.broken("an error matches one sentinel: %v matches %d", err, kinds)
	case over && ctx.Err() == nil:
		c.broken("the context goes on, and the error says %v", err)
	case a.Wait && ctx.Err() == nil && !errors.Is(err, redlock.ErrClosed) && !c.anew.Load():
		c.broken("a call gave up waiting before its context ended: %v", err)
	}
}

// hold keeps a new lease for a while, sometimes until it is lost.
func (c *client) hold(p *process, a *history.Attempt, lease *redlock.Lease, ttl time.Duration) {
	a.Return(c.now(), lease, nil)
	c.count(&c.tally.locks)
	if most := ttl - clock.Drift(ttl); lease.Left() > most {
		c.broken("a lease may be used for its window: %v left, want at most %v", lease.Left(), most)
	}
	ctx := lease.Context(context.Background())
	lasts := exponential(c.r, 100*time.Millisecond)
	if c.r.IntN(10) == 0 {
		lasts = exponential(c.r, ttl) // through a fault
	}
	for end := time.Now().Add(lasts); time.Now().Before(end) && lease.Err() == nil; {
		c.majority(lease)
		a.Trust(c.now(), lease)
		select {
		case <-time.After(min(time.Until(end), lease.Left(), 1+time.Duration(c.r.Int64N(int64(ttl/4))))):
		case <-lease.Done():
		}
		if lease.Left() <= 0 && pause(ctx, 1) { // the timer of the context is due at this moment
			c.broken("a holder is told in time: nothing is left of its lease, and its context goes on")
		}
		if c.r.IntN(6) == 0 {
			c.extend(p, lease)
		}
	}
	if err := lease.Err(); err != nil && !errors.Is(err, redlock.ErrLost) && !p.closed.Load() {
		c.broken("a lease ended by itself: %v", err)
	}
	if a.End(c.now(), lease); a.Lost {
		c.count(&c.tally.lost)
	}
}

// majority checks that a majority holds the keys of a lease, unless nodes lose their data.
func (c *client) majority(lease *redlock.Lease) {
	for _, key := range strings.Split(lease.Key(), ",") {
		holders := 0
		for _, n := range c.nodes {
			if owner, err := n.Get(key); err == nil && owner == lease.Owner() {
				holders++
			}
		}
		if c.keepsKeys() && 2*holders <= len(c.nodes) && lease.Err() == nil {
			c.broken("a majority holds the key until the window ends: %d of %d nodes hold %s, with %v left",
				holders, len(c.nodes), key, lease.Left())
		}
	}
}

func (c *client) extend(p *process, lease *redlock.Lease) {
	ctx, cancel := c.patience(context.Background(), timeout)
	defer cancel()
	err := lease.Extend(ctx)
	switch {
	case err == nil, errors.Is(err, redlock.ErrNoQuorum):
	case errors.Is(err, redlock.ErrLost), errors.Is(err, redlock.ErrUnlocked) && p.closed.Load():
		if lease.Err() == nil {
			c.broken("a lease is held after Extend says %v", err)
		}
	default:
		c.broken("Extend: %v", err)
	}
}

// unlock releases the lease, sometimes with a context that has ended.
func (c *client) unlock(p *process, lease *redlock.Lease) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if c.r.IntN(2) == 0 {
		cancel()
	}
	began := time.Now()
	err := lease.Unlock(ctx)
	if took := time.Since(began); took > p.cfg.NodeTimeout {
		c.broken("Unlock took %v with a NodeTimeout of %v", took, p.cfg.NodeTimeout)
	}
	if err != nil && !errors.Is(err, redlock.ErrLost) && !errors.Is(err, redlock.ErrNoQuorum) && !p.closed.Load() {
		c.broken("Unlock: %v", err)
	}
	if lease.Err() == nil {
		c.broken("a lease is held after Unlock")
	}
}

// lead campaigns, and leads for a while.
func (c *client) lead(ctx context.Context, l *redlock.Locker, a history.Attempt) {
	terms, mean := 0, 200*time.Millisecond
	if c.r.IntN(10) == 0 {
		mean = c.maxTTL // through a fault
	}
	err := l.Elect(ctx, a.Keys[0], func(ctx context.Context, term uint64) error {
		terms++
		c.count(&c.tally.terms)
		led := a
		led.Returned, led.Fence = c.now(), term
		pause(ctx, exponential(c.r, mean))
		led.Ended, led.Trusted = c.now(), c.now()
		c.history.Add(led)
		a.Called = c.now()
		return nil
	})
	if terms == 0 {
		a.Return(c.now(), nil, err)
		c.refused(ctx, &a, err)
		c.history.Add(a)
	}
}

// job is one run of a function by Once.
type job struct {
	process *process
	ctx     context.Context // nil when it is over
	until   time.Duration   // no other run may begin before
}

// once runs a job, which no other client may run meanwhile, nor before atLeast is over.
func (c *client) once(ctx context.Context, p *process, l *redlock.Locker) {
	most := c.maxTTL
	if c.moves { // the deployment's MaxTTL may be half of that
		most /= 2
	}
	called, atLeast := c.now(), time.Duration(c.r.Int64N(int64(most)))
	_ = l.Once(ctx, "job", atLeast, func(ctx context.Context) error {
		run := &job{process: p, ctx: ctx, until: called + atLeast}
		c.mu.Lock()
		last := c.job
		c.job = run
		c.mu.Unlock()
		// Close releases the key.
		if last != nil && !last.process.closed.Load() && (c.now() < last.until || last.ctx != nil && last.ctx.Err() == nil) {
			c.broken("Once runs one function at a time: the last one ends at %v", last.until)
		}
		pause(ctx, exponential(c.r, 100*time.Millisecond))
		c.mu.Lock()
		run.ctx = nil
		c.mu.Unlock()
		return nil
	})
}

// stranger is a client whose MaxTTL is shorter than that of any list, so that the nodes refuse it.
func (w *world) stranger(ctx context.Context, r *rand.Rand) {
	p := w.open(0, redlock.Config{MaxTTL: w.maxTTL * 2 / 5, NodeTimeout: timeout}, r)
	defer p.close()
	for pause(ctx, exponential(r, 5*time.Second)) {
		if lease, err := p.locker.TryLock(ctx, keys[0]); err == nil {
			w.broken("a client with a shorter MaxTTL is refused: it got a lease, with %v left", lease.Left())
		}
	}
}
