package sim

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// passOn detaches the lease and has two processes resume the ticket concurrently. At most one may
// succeed.
func (c *client) passOn(p *process, before workload.Call, h *workload.Holding) {
	p.hasTickets.Store(true)
	ticket, err := h.Detach(context.Background(), 0)
	if h.Lease.Err() == nil {
		c.broken("a lease is held after Detach")
	}
	if err != nil {
		return
	}
	timing.Sleep(context.Background(), exponential(c.r, 100*time.Millisecond))
	rival := c.processes[c.r.IntN(len(c.processes))].Load()
	rival.hasTickets.Store(true)
	other := rival.caller(c.id, c.r).Fork()
	var both sync.WaitGroup
	defer both.Wait()
	both.Go(func() { _ = other.Lock(context.Background(), resumption(before, ticket)) })

	p = c.process.Load()
	p.hasTickets.Store(true)
	caller, call := p.caller(c.id, c.r), resumption(before, ticket)
	call.Use = func(h *workload.Holding) { c.hold(p, caller, h, p.cfg.TTL) }
	_ = caller.Lock(context.Background(), call)
}

// resumption returns a call that resumes the ticket from an earlier call, and holds the lease
// briefly.
func resumption(before workload.Call, ticket string) workload.Call {
	return workload.Call{
		Strategy: workload.Resume(ticket, before.Strategy.Locks),
		Keys:     before.Keys,
		Use:      func(h *workload.Holding) { h.Keep(context.Background(), time.Millisecond) },
	}
}

// errNotSaved is returned by a holder that cannot save its new ticket.
var errNotSaved = errors.New("the disk is full")

func failToSave(redlock.Ticket) error { return errNotSaved }

// keepTicket detaches the lease and exercises the ticket: it resumes and returns it, extends it, and
// finally unlocks it. Calls can fail because of faults or very short timeouts. A failure must not
// lose the lock, and a ticket must not work once it has been replaced.
func (c *client) keepTicket(p *process, before workload.Call, h *workload.Holding) {
	p.hasTickets.Store(true)
	until := time.Now().Add(p.cfg.TTL)
	ticket, err := h.Detach(context.Background(), p.cfg.TTL)
	if err != nil {
		return
	}
	var spent []string
	failed := false
	for range 4 {
		ctx, cancel := workload.WithRandomTimeout(context.Background(), c.r, pick(c.r, 2*time.Millisecond, time.Second))
		if c.r.IntN(2) == 0 {
			err = c.borrow(ctx, p, before, issued{ticket, until.Sub(c.start)})
		} else {
			var next redlock.Ticket
			began := time.Now()
			next, err = p.locker.ExtendTicket(ctx, ticket, redlock.Extension{For: p.cfg.TTL, Save: pick(c.r, nil, failToSave)})
			if err == nil {
				spent = append(spent, ticket)
				ticket = next.Text
				until = began.Add(p.cfg.TTL)
			}
		}
		cancel()
		if errors.Is(err, redlock.ErrLost) && time.Now().Before(until) && c.keepsKeys() && !p.closed.Load() {
			c.broken("a ticket works for its time, also after a failure: %v left: %v", time.Until(until), err)
		}
		if failed && err == nil {
			c.count(&c.tally.retried)
		}
		failed = err != nil
	}
	if _, err := p.locker.UnlockTicket(context.Background(), ticket); err == nil {
		spent = append(spent, ticket)
	}
	if len(spent) == 0 || c.forgets || c.replicas > 1 { // old snapshots and lagging replicas can contain old tickets
		return
	}
	// On a slow node, a Resume that overtakes the release would take the key and restore the ticket.
	time.Sleep(p.cfg.NodeTimeout)
	if lease, err := p.locker.Resume(context.Background(), pick(c.r, spent...)); err == nil {
		c.broken("a used ticket never works again: it gave a lease of %s", lease.Key())
		_ = lease.Unlock(context.Background())
	}
}

// borrow resumes a ticket and then returns the lease to it. It returns the error from Resume.
func (c *client) borrow(ctx context.Context, p *process, before workload.Call, t issued) error {
	call := resumption(before, t.text)
	call.Release = func(h *workload.Holding) {
		_ = h.Return(context.Background(), t.until) // any request that a node missed is sent before the next call
	}
	return p.caller(c.id, c.r).Lock(ctx, call)
}
