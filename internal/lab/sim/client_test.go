package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/redlock"
)

// client is a goroutine of a process that does what package workload has. It checks at once what
// can be seen only then.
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
		limited, cancel := workload.WithRandomTimeout(ctx, c.r, time.Second)
		c.lock(limited, c.process.Load())
		cancel()
	}
}

// caller returns a client of the process that records in the world's history, and checks nothing.
func (p *process) caller(id int, r *rand.Rand) *workload.Client {
	return &workload.Client{
		Number: id, Process: p.id, Locker: p.locker, Semaphore: p.semaphore,
		NoRenew: p.cfg.NoRenew, Random: r, Now: p.now, Record: p.history.Add, RecordRelease: p.history.AddRelease,
	}
}

// lock makes one call of those that lock.
func (c *client) lock(ctx context.Context, p *process) {
	strategy := workload.Draw(c.r, c.plain)
	if c.reads && c.r.IntN(2) == 0 {
		strategy = workload.DrawReader(c.r)
	}
	if c.elects {
		strategy = workload.Elect
	}
	caller, ttl := p.caller(c.id, c.r), p.cfg.TTL
	if c.r.IntN(8) == 0 && strategy.Locks != workload.Slot {
		ttl = (ttl/2 + upTo(c.r, ttl/2)).Truncate(time.Millisecond)
		caller.Locker = p.locker.WithTTL(ttl)
	}
	if !c.plain && !c.elects && c.r.IntN(16) == 0 {
		c.once(ctx, p, caller.Locker)
		return
	}
	called := c.now()
	returned := func() {
		// Connections that open late have a time of their own, and the nodes are asked again when
		// votes are split.
		if took := c.now() - called; !strategy.Waits && strategy.Locks != workload.Slot && took > 10*p.cfg.NodeTimeout {
			c.broken("a call that does not wait took %v with a NodeTimeout of %v", took, p.cfg.NodeTimeout)
		}
	}
	call := workload.Call{Strategy: strategy, Keys: shared.Draw(c.r, strategy)}
	call.Use = func(h *workload.Holding) {
		returned()
		if strategy == workload.Elect {
			c.count(&c.tally.terms)
		}
		c.hold(p, caller, h, ttl)
		if strategy.Runs() && h.Lease.Err() != nil && pause(h.Given, 1) {
			c.broken("the context of a function goes on after its lease: %v", h.Lease.Err())
		}
	}
	call.Release = func(h *workload.Holding) {
		switch end := c.r.IntN(8); {
		case c.plain || end > 1:
			h.Unlock()
		case strategy.Shared:
			if ticket, err := h.Lease.Detach(context.Background()); err == nil || h.Lease.Err() == nil {
				c.broken("Detach of a reader fails and unlocks: got %q, %v", ticket, err)
			}
		case end == 0:
			c.passOn(p, call, h)
		default:
			c.keepTicket(p, call, h)
		}
	}
	if err := caller.Lock(ctx, call); err != nil {
		returned()
		c.refused(ctx, strategy, err)
	}
}

// refused checks the error of a call that returned no lease.
func (c *client) refused(ctx context.Context, strategy *workload.Strategy, err error) {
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
	case strategy.Waits && ctx.Err() == nil && !errors.Is(err, redlock.ErrClosed) && !c.anew.Load():
		c.broken("a call gave up waiting before its context ended: %v", err)
	}
}

// hold keeps a new lease of caller for a while, sometimes until it is lost. From now on, all that
// the caller does with the lease is checked.
func (c *client) hold(p *process, caller *workload.Client, h *workload.Holding, ttl time.Duration) {
	lease := h.Lease
	c.count(&c.tally.locks)
	if most := ttl - clock.Drift(ttl); lease.Left() > most {
		c.broken("a lease may be used for its window: %v left, want at most %v", lease.Left(), most)
	}
	ctx := lease.Context(context.Background())
	caller.Checks = workload.Checks{
		Probed: func(h *workload.Holding) {
			c.majority(lease)
			if lease.Left() <= 0 && pause(ctx, 1) { // the timer of the context is due at this moment
				c.broken("a holder is told in time: nothing is left of its lease, and its context goes on")
			}
		},
		Extended: p.extended,
		Unlocked: p.unlocked,
		Finished: p.finished,
	}
	lasts := exponential(c.r, 100*time.Millisecond)
	if c.r.IntN(10) == 0 {
		lasts = exponential(c.r, ttl) // through a fault
	}
	h.Hold(context.Background(), lasts)
	if err := lease.Err(); err != nil && !errors.Is(err, redlock.ErrLost) && !p.closed.Load() {
		c.broken("a lease ended by itself: %v", err)
	}
	if h.Attempt.Lost {
		c.count(&c.tally.lost)
	}
}

// majority checks that a majority holds the keys of a lease, unless nodes lose their data.
func (c *client) majority(lease *redlock.Lease) {
	for _, key := range strings.Split(lease.Key(), ",") {
		holders := 0
		for _, n := range c.nodes {
			if holds(n, key, lease.Owner()) {
				holders++
			}
		}
		if c.keepsKeys() && 2*holders <= len(c.nodes) && lease.Err() == nil {
			c.broken("a majority holds the key until the window ends: %d of %d nodes hold %s, with %v left",
				holders, len(c.nodes), key, lease.Left())
		}
	}
}

// readersPrefix begins the name of the set that has the readers of a key (R11).
const readersPrefix = "quorumlock:readers:"

// holds reports whether a node keeps a key for owner, alone or as one of its readers.
func holds(n *memory.Node, key, owner string) bool {
	value, _ := n.Get(key)
	if value != protocol.AllReaders {
		return value == owner
	}
	deadlines, _ := n.SortedSet(readersPrefix + key)
	return int64(deadlines[owner]) > n.Now().UnixMicro()
}

// extended checks what Extend has returned.
func (p *process) extended(h *workload.Holding, err error) {
	switch {
	case err == nil, errors.Is(err, redlock.ErrNoQuorum):
	case errors.Is(err, redlock.ErrLost), errors.Is(err, redlock.ErrUnlocked) && p.closed.Load():
		if h.Lease.Err() == nil {
			p.broken("a lease is held after Extend says %v", err)
		}
	default:
		p.broken("Extend: %v", err)
	}
}

// unlocked checks what Unlock has returned. Package history judges whether it may fail, and when.
func (p *process) unlocked(h *workload.Holding, err error) {
	if err != nil && !errors.Is(err, redlock.ErrLost) && !errors.Is(err, redlock.ErrNoQuorum) && !p.closed.Load() {
		p.broken("Unlock: %v", err)
	}
	if h.Lease.Err() == nil {
		p.broken("a lease is held after Unlock")
	}
}

// finished checks what Do, RDo, Once or Elect has returned after its function. Package history
// checks how long that took, and that ErrLost is true.
func (p *process) finished(h *workload.Holding, err error) {
	switch {
	case h.Lease.Err() == nil:
		p.broken("a lease is still held after its function has ended with %v", err)
	case err == workload.ErrPanic, p.closed.Load():
	case h.Attempt.Lost && !errors.Is(err, redlock.ErrLost):
		p.broken("the lease on %s was lost during the work, but the call returned %v", h.Lease.Key(), err)
	case err != nil && !errors.Is(err, redlock.ErrLost):
		p.broken("the work on %s succeeded, but the call returned %v", h.Lease.Key(), err)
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
