package sim

import (
	"context"
	"errors"
	"time"

	"github.com/quorumlock/quorumlock/internal/history"
	"github.com/quorumlock/quorumlock/redlock"
)

// passOn detaches the lease, and lets two processes resume it at the same time: at most one may get
// it.
func (c *client) passOn(before *history.Attempt, lease *redlock.Lease) {
	ticket, err := lease.Detach(context.Background())
	if lease.Err() == nil {
		c.broken("a lease is held after Detach")
	}
	if err != nil {
		return
	}
	pause(context.Background(), exponential(c.r, 100*time.Millisecond))
	done := make(chan struct{})
	resume := func(p *process, hold func(a *history.Attempt, lease *redlock.Lease)) {
		a := history.Attempt{Client: c.id, Process: p.id, Keys: before.Keys, Limit: before.Limit, Called: c.now()}
		lease, err := p.locker.Resume(context.Background(), ticket)
		if a.Return(c.now(), lease, err) {
			hold(&a, lease)
			a.End(c.now(), lease)
			_ = lease.Unlock(context.Background())
		}
		c.history.Add(a)
	}
	second := c.processes[c.r.IntN(len(c.processes))].Load()
	go func() {
		defer close(done)
		resume(second, func(*history.Attempt, *redlock.Lease) { time.Sleep(time.Millisecond) })
	}()
	p := c.process.Load()
	resume(p, func(a *history.Attempt, lease *redlock.Lease) { c.hold(p, a, lease, p.cfg.TTL) })
	<-done
}

// errNotSaved is the error of a holder that cannot write its new ticket down.
var errNotSaved = errors.New("the disk is full")

func failToSave(redlock.Ticket) error { return errNotSaved }
