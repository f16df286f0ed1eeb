package sim

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// expiryCall is one call with an expiry in Plain mode, and everything that is done with its lease. It has
// a key of its own, and its rivals use no expiry, so it is responsible for any long-lived value there.
type expiryCall struct {
	*process
	r       *rand.Rand
	key     string
	began   time.Duration
	atLeast time.Duration // Once's argument, or 0 if the call is not a job
	ttl     time.Duration // the longest that a request would keep the key without an expiry

	// These hooks aim faults at the call.
	beforeRequest, beforeOvertaken, beforeEnd func()

	stateMu sync.Mutex
	current expiryState // guarded by stateMu
}

// expiryState is what the caller has asked for and been told. A time is 0 until its event has happened.
type expiryState struct {
	lease    *redlock.Lease
	watched  context.Context // the lease's context, if it has been taken
	expiries []expiry        // the last one is in force

	keptUntil   time.Duration // the confirmed expiry, on the fastest clock
	validUntil  time.Duration // the confirmed expiry, less drift and the margin (R8)
	shortenedAt time.Duration // when ExtendFor first moved the expiry earlier
	isContended bool
	isForced    bool

	isEnding   bool          // the release may have been sent
	endedAt    time.Duration // when the call failed, or its release returned
	isReleased bool          // Unlock or Close has confirmed the release
}

// expiry is an expiry of the given length that began between from and by.
type expiry struct{ from, by, length time.Duration }

func (s expiryState) expiry() expiry { return s.expiries[len(s.expiries)-1] }

func (p *process) newExpiryCall(key string, r *rand.Rand) *expiryCall {
	c := &expiryCall{process: p, r: r, key: key, began: p.now(), ttl: p.cfg.TTL}
	c.beforeRequest = func() {}
	c.beforeOvertaken = func() {}
	c.beforeEnd = func() {}
	c.current.expiries = []expiry{{from: c.began, by: c.began + time.Hour, length: c.drawExpiry()}}
	if r.IntN(5) == 0 {
		c.atLeast = time.Second + upTo(r, 2*c.ttl)
		c.ttl = max(c.ttl, c.atLeast+clock.Drift(c.atLeast))
	}

	p.hasExpiries.Store(true)
	p.expiryCalls.Store(key, c)
	return c
}

func (c *expiryCall) drawExpiry() time.Duration {
	ttl := c.cfg.TTL
	return pick(c.r, ttl/2+upTo(c.r, ttl), ttl+upTo(c.r, 5*ttl), ttl+upTo(c.r, 5*ttl), 15*time.Minute)
}

func (c *expiryCall) state() expiryState {
	c.stateMu.Lock()
	defer c.stateMu.Unlock()
	return c.current
}

func (c *expiryCall) update(change func(*expiryState)) {
	c.stateMu.Lock()
	defer c.stateMu.Unlock()
	change(&c.current)
}

// runWithTraps runs the call while some of its requests are delayed or lose their replies, which makes the
// process resend them. If exits is true, the process closes its locker or crashes right after the call.
func (c *expiryCall) runWithTraps(exits bool) {
	var traps sync.WaitGroup
	defer traps.Wait()
	c.beforeRequest = func() {
		if c.r.IntN(6) > 0 {
			return
		}
		passes := pick(c.r, 0, 0, 1, 1, 2)
		for _, n := range shuffled(c.r, c.nodes)[:1+c.r.IntN(len(c.nodes))] {
			c.setTrap(n, passes, &traps)
		}
	}
	c.beforeOvertaken = func() {
		for _, n := range c.nodes {
			c.setTrap(n, 0, &traps)
		}
	}
	c.run()
	if !exits {
		return
	}

	if c.r.IntN(3) == 0 {
		c.note("%s: process %d dies", c.key, c.id)
		c.die()
	}
	err := c.close()
	c.note("%s: Close returns %v", c.key, err)
	if err == nil && c.state().endedAt != 0 {
		c.update(func(s *expiryState) { s.isReleased = true })
	}
}

// setTrap disturbs the connection of one of the call's next requests to n. running waits for that to end.
func (c *expiryCall) setTrap(n *memory.Node, passes int, running *sync.WaitGroup) {
	fault := pick(c.r, memory.Hung, memory.Hung, memory.Hung, memory.DropReplies)
	lasts := upTo(c.r, pick(c.r, 2*time.Second, 2*c.maxTTL))

	sprung := make(chan *memory.Link, 1)
	c.wireTo(n).setTrap(&trap{key: c.key, passes: passes, spring: func(connection *memory.Link) { sprung <- connection }})
	running.Go(func() {
		select {
		case connection := <-sprung: // The request is still on its way.
			c.count(&c.tally.late)
			c.disturbConnection(n, connection, fault, lasts)
			time.Sleep(usualTrip)
			c.check() // The next renewal would hide any damage.
		case <-time.After(c.maxTTL / 2):
		}
	})
}

// run locks the key in one of several ways, and uses the lease. It may leave the lease to expire.
func (c *expiryCall) run() {
	ctx, cancel := context.WithTimeout(context.Background(), pick(c.r, exponential(c.r, 5*time.Millisecond), time.Hour, time.Hour, time.Hour))
	defer cancel()
	length := c.state().expiry().length
	l := c.locker.WithExpiry(length).WithMaxWait(c.maxTTL)
	work := func(ctx context.Context) error {
		lease := redlock.FromContext(ctx)
		c.watch(lease)
		c.use(lease)
		c.beginRelease()
		return nil
	}

	c.note("%s: process %d asks for an expiry of %v, and atLeast %v", c.key, c.id, length, c.atLeast)
	c.beforeRequest()
	var lease *redlock.Lease
	var err error
	switch {
	case c.atLeast > 0:
		err = l.Once(ctx, c.key, c.atLeast, work)
	case c.r.IntN(5) == 0:
		err = l.Do(ctx, c.key, func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
	default:
		lease, err = pick(c.r, l.Lock, l.TryLock)(ctx, c.key)
	}

	if lease != nil && c.r.IntN(6) == 0 {
		err = lease.Do(context.Background(), func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
		lease = nil // Do has released it.
	}
	if lease != nil {
		c.use(lease)
		if c.r.IntN(4) == 0 {
			c.note("%s is left to expire", c.key)
			return
		}
		c.beginRelease()
		err = lease.Unlock(context.Background())
	}

	c.note("%s: the call ends with %v", c.key, err)
	c.update(func(s *expiryState) {
		s.endedAt = c.now()
		s.isReleased = lease != nil && err == nil
	})
}

// use holds a new lease for a few random steps.
func (c *expiryCall) use(lease *redlock.Lease) {
	c.count(&c.tally.locks)
	c.note("%s is held by %s", c.key, lease.Owner())
	c.update(func(s *expiryState) {
		s.lease = lease
		s.expiries = []expiry{{from: c.began, by: c.now(), length: s.expiry().length}}
		s.confirmExpiry()
	})
	c.check()

	for range c.r.IntN(5) {
		c.pause()
		pick(c.r, c.moveExpiry, c.moveExpiry, c.moveExpiry, c.moveExpiry, c.extend, c.watch)(lease)
		c.check()
	}
	if c.r.IntN(8) == 0 {
		c.overtake(lease)
	}
	if c.r.IntN(12) == 0 {
		c.force()
	}
	c.pause()
	c.beforeEnd()

	if c.mayAskLease(c.state()) && lease.Err() == redlock.ErrLost {
		c.count(&c.tally.lost)
	}
}

func (c *expiryCall) pause() { time.Sleep(pick(c.r, 0, upTo(c.r, c.maxTTL/4), upTo(c.r, 2*c.maxTTL))) }

// confirmExpiry records that the nodes have stored the current expiry.
func (s *expiryState) confirmExpiry() {
	e := s.expiry()
	s.keptUntil = e.keptUntil()
	s.validUntil = e.validUntil()
}

// keptUntil allows for Redis, which counts whole milliseconds.
func (e expiry) keptUntil() time.Duration {
	return e.from + timing.EarliestExpiry(e.length) - clock.Drift(0)
}

func (e expiry) validUntil() time.Duration {
	const margin = 250 * time.Millisecond
	stored := e.length.Truncate(time.Millisecond)
	return e.from + stored - clock.Drift(stored) - margin
}

// overtake moves the expiry far ahead while an earlier request may still be on its way.
func (c *expiryCall) overtake(lease *redlock.Lease) {
	c.beforeOvertaken()
	c.moveExpiry(lease)
	c.extendFor(lease, time.Hour)
	time.Sleep(c.maxTTL)
}

func (c *expiryCall) moveExpiry(lease *redlock.Lease) { c.extendFor(lease, c.drawExpiry()) }

// extendFor moves the expiry in either direction. Until it succeeds, only the earlier of the two holds.
func (c *expiryCall) extendFor(lease *redlock.Lease, length time.Duration) {
	if c.mayAskLease(c.state()) && lease.Err() != nil {
		return
	}
	next := expiry{from: c.now(), by: c.now(), length: length}
	before := c.state().expiry()
	shortens := max(next.length, lease.TTL()) < before.by+before.length-c.now()
	c.note("%s: ExtendFor(%v)", c.key, next.length)
	c.update(func(s *expiryState) {
		if shortens && s.shortenedAt == 0 {
			s.shortenedAt = c.now()
		}
		s.expiries = append(s.expiries, next)
		s.keptUntil = min(s.keptUntil, next.keptUntil())
		s.validUntil = min(s.validUntil, next.validUntil())
	})

	c.beforeRequest()
	ctx, cancel := context.WithTimeout(context.Background(), pick(c.r, timeout, time.Hour))
	defer cancel()
	err := lease.ExtendFor(ctx, next.length)
	c.note("%s: ExtendFor returns %v, with %v left", c.key, err, lease.Left())
	if err != nil {
		return
	}

	if shortens {
		c.checkShortened(next)
	}
	// A request that shortens the key cannot be recalled, so its node counts only for the earlier time (R7).
	shortenedAt := c.state().shortenedAt
	if shortenedAt == 0 || c.allAreCalmSince(shortenedAt) {
		c.update((*expiryState).confirmExpiry)
	}
}

func (c *expiryCall) extend(lease *redlock.Lease) {
	c.beforeRequest()
	c.note("%s: Extend returns %v", c.key, lease.Extend(context.Background()))
}

func (c *expiryCall) watch(lease *redlock.Lease) {
	c.note("%s: the lease's context is taken", c.key)
	ctx := lease.Context(context.Background())
	c.update(func(s *expiryState) { s.watched = ctx })
}

// force does what redlock unlock --force does, from the holder's machine.
func (c *expiryCall) force() {
	c.note("%s is unlocked by force", c.key)
	c.update(func(s *expiryState) { s.isForced = true })
	began := c.now()

	d := inspect.To(c.options(), c.cfg, func() (*redlock.Locker, error) { return c.dial(), nil })
	defer d.Close()
	d.ClientsMaxTTL = c.maxTTL
	d.Force(context.Background(), c.key, "sim")
	c.checkForced(began)
}

func (c *expiryCall) beginRelease() {
	c.check()
	c.note("%s: the release begins", c.key)
	c.update(func(s *expiryState) { s.isEnding = true })
	c.beforeRequest()
}

// contend makes a rival wait for the key for a while, which also splits the votes of a simultaneous call.
func (c *expiryCall) contend(rival *process, after time.Duration) {
	c.update(func(s *expiryState) { s.isContended = true })
	time.Sleep(after)

	lease, err := rival.locker.WithMaxWait(c.maxTTL/4).Lock(context.Background(), c.key)
	if err != nil {
		return
	}
	s := c.state()
	isKept := !s.isEnding && !s.isForced && c.now() < s.keptUntil
	if isKept && !c.forgets {
		c.broken("%s: a rival got the key %v before its expiry", c.key, s.keptUntil-c.now())
	}
	time.Sleep(usualTrip)
	_ = lease.Unlock(context.Background())
}
