package main

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file implements the operations that form the rows of TestTable. Each function checks only the
// results that are specific to its operation.

// got records the lease that the process acquired.
func (c *cell) got(lease *redlock.Lease, err error) error {
	if err == nil {
		c.lease = lease
		c.newHolder(lease.Fence())
	}
	return err
}

// gotTicket records a ticket that was requested at began and is valid for d.
func (c *cell) gotTicket(text string, began time.Time, d time.Duration) {
	c.ticket = text
	c.until = began.Add(d)
}

func lock(c *cell) error { return c.got(c.locker().Lock(c.within(waitTime), tableKey)) }
func try(c *cell) error  { return c.got(c.op.on.try(c.Context(), c.locker())) }

func lockAll(c *cell) error { return c.got(c.locker().LockAll(c.within(waitTime), c.op.on.keys...)) }

func acquire(c *cell) error {
	return c.got(c.locker().Semaphore(tableKey, 1).Acquire(c.within(waitTime)))
}

// gotToRead records the read lease that the process acquired.
func (c *cell) gotToRead(lease *redlock.Lease, err error) error {
	if err == nil {
		c.lease = lease
		c.newReader(lease.Fence())
	}
	return err
}

func rlock(c *cell) error    { return c.gotToRead(c.locker().RLock(c.within(waitTime), tableKey)) }
func tryRLock(c *cell) error { return c.gotToRead(c.locker().TryRLock(c.Context(), tableKey)) }

func rdo(c *cell) error {
	return c.locker().RDo(c.within(waitTime), tableKey, func(_ context.Context, lease *redlock.Lease) error {
		_ = c.gotToRead(lease, nil)
		if _, err := c.rival.TryLock(c.Context(), tableKey); err == nil {
			c.Error("a writer beside a reader")
		}
		return lease.Err()
	})
}

// work is the critical section of a holder that has just acquired its lease.
func (c *cell) work(ctx context.Context) error {
	c.lease = redlock.FromContext(ctx)
	c.newHolder(c.lease.Fence())
	return c.excludeRival()
}

// excludeRival checks that nobody else can acquire the lock, and returns the lease's error.
func (c *cell) excludeRival() error {
	if _, err := c.rival.TryLock(c.Context(), tableKey); err == nil {
		c.Error("two holders")
	}
	return c.lease.Err()
}

func do(c *cell) error {
	return c.locker().Do(c.within(waitTime), tableKey, func(ctx context.Context, _ *redlock.Lease) error { return c.work(ctx) })
}

func doUnderLease(c *cell) error {
	return c.lease.Do(c.Context(), func(context.Context, *redlock.Lease) error { return c.excludeRival() })
}

// doCanceled calls Lease.Do with a context that is done, and expects it to refuse for that reason.
func doCanceled(c *cell) error {
	ctx, cancel := context.WithCancel(c.Context())
	cancel()
	err := c.lease.Do(ctx, func(context.Context, *redlock.Lease) error {
		c.Error("Lease.Do called its function although the context was done")
		return nil
	})
	if redlock.NotStarted(err) && errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

func elect(c *cell) error {
	return c.locker().Elect(c.within(waitTime), tableKey, func(ctx context.Context, _ uint64) error { return c.work(ctx) })
}

func once(c *cell) error {
	began := time.Now()
	return c.locker().Once(c.Context(), tableKey, jobTime, func(ctx context.Context) error {
		c.until = began.Add(jobTime)
		return c.work(ctx)
	})
}

func leader(c *cell) error {
	owner, err := c.locker().Leader(c.Context(), tableKey)
	if err == nil && owner != c.rivalsLease.Owner() {
		c.Errorf("got the leader %q, want %q", owner, c.rivalsLease.Owner())
	}
	return err
}

func holder(c *cell) error {
	got, err := c.locker().Holder(c.Context(), tableKey)
	want := ""
	if c.rivalsLease != nil {
		want = c.rivalsLease.Owner()
	}
	if err == nil && (got.Owner != want || (got.Name == "") != (want == "")) {
		c.Errorf("got the holder %+v, want the owner %q", got, want)
	}
	return err
}

// spreadTableKey calls Spread with a list that contains only tableKey.
func spreadTableKey(ctx context.Context, l *redlock.Locker, fn func(ctx context.Context) error) error {
	prefix, key := path.Split(tableKey)
	list := func(context.Context) ([]string, error) { return []string{key}, nil }
	return l.Spread(ctx, prefix, list, func(ctx context.Context, _ string) error { return fn(ctx) })
}

// spread calls Spread on the key until its function has run once. If a rival is sharing the key, the
// rival leaves in the meantime. Spread only logs why it cannot get a key, so the returned error comes
// from checking the nodes.
func spread(c *cell) error {
	if c.rivalLeaves != nil {
		time.AfterFunc(waitTime, c.rivalLeaves)
	}
	ctx, leave := context.WithTimeout(c.Context(), outageTime+redlock.DefaultTTL)
	defer leave()
	ran := false
	c.need(spreadTableKey(ctx, c.locker(), func(ctx context.Context) error {
		if c.rivalWorks.Load() {
			c.Error("the function of the rival has not returned")
		}
		if c.rivalLeaves != nil {
			c.rivalLeaves() // otherwise the rival would take the key back
		}
		ran = true
		defer leave()
		return c.work(ctx)
	}))
	if ran {
		return nil
	}
	err := check(c)
	if err == nil {
		c.Fatal("the function has not run, although the nodes grant locks")
	}
	return err
}

func extendLease(c *cell) error { return c.lease.Extend(c.Context()) }
func unlockLease(c *cell) error { return c.lease.Unlock(c.Context()) }
func giveBack(c *cell) error    { return c.lease.Return(c.Context()) }
func resume(c *cell) error      { return c.got(c.locker().Resume(c.Context(), c.ticket)) }

func extendLeaseFor(c *cell) error { return c.lease.ExtendFor(c.Context(), time.Hour) }

// closeLocker closes the locker. An error that names just one node counts as success, provided that
// the node is affected by the fault.
func closeLocker(c *cell) error {
	err := c.locker().Close()
	if failed, ok := errors.AsType[*redlock.QuorumError](err); ok && len(failed.NodeErrors()) == 1 {
		c.checkBlame(err)
		return nil
	}
	return err
}

// wanted makes another process wait for the key, and checks that the holder is notified.
func wanted(c *cell) error {
	heard := c.lease.Wanted()
	_, err := c.rival.Lock(c.within(waitTime), tableKey)
	select {
	case <-heard:
		return nil
	default:
		return fmt.Errorf("the holder has not heard of: %v", err)
	}
}

func detach(c *cell) error {
	began := time.Now()
	text, err := c.lease.Detach(c.Context())
	c.gotTicket(text, began, redlock.DefaultTTL*4/5)
	return err
}

func detachFor(c *cell) error {
	began := time.Now()
	text, err := c.lease.DetachFor(c.Context(), ticketTime)
	c.gotTicket(text, began, ticketTime)
	return err
}

func extendTicket(c *cell) error {
	began := time.Now()
	save := func(t redlock.Ticket) error { return newOutlet(&c.output).print(c.within(time.Second), t.Text) }
	t, err := c.locker().ExtendTicket(c.Context(), c.ticket, redlock.Extension{For: 2 * ticketTime, Save: save})
	if err == nil {
		c.gotTicket(t.Text, began, 2*ticketTime)
		c.newHolder(t.Fence)
	}
	return err
}

func unlockTicket(c *cell) error {
	_, err := c.locker().UnlockTicket(c.Context(), c.ticket)
	return err
}

func check(c *cell) error {
	_, err := c.locker().Check(c.Context())
	return err
}

func nodesOfLocker(c *cell) error {
	nodes, err := c.locker().Nodes(c.Context())
	if err == nil && !slices.Equal(nodes.Addrs, []string{"a:6379", "b:6379", "c:6379"}) {
		c.Errorf("got the nodes %+v", nodes)
	}
	return err
}

func initLocker(c *cell) error { return c.locker().SkipRestartWait(c.Context()) }

// ticketVerb runs a subcommand that prints a ticket valid for d.
func (c *cell) ticketVerb(d time.Duration, args ...string) error {
	began := time.Now()
	var t ticket
	err := c.verb(&t, append(args, "--for", d.String())...)
	if err == nil {
		c.gotTicket(t.Ticket, began, d)
		c.newHolder(t.Fence)
	}
	return err
}

func redlockLock(c *cell) error {
	return c.ticketVerb(ticketTime, "lock", "--wait", waitTime.String(), tableKey)
}
func redlockExtend(c *cell) error { return c.ticketVerb(2*ticketTime, "extend", c.ticket) }
func redlockUnlock(c *cell) error { return c.verb(&ticket{}, "unlock", c.ticket) }
func redlockInit(c *cell) error   { return c.verb(&inspect.Status{}, "init", "--new") }
func redlockDoctor(c *cell) error { return c.verb(&struct{}{}, "doctor") }
func redlockNodes(c *cell) error  { return c.verb(&struct{}{}, "nodes") }

func redlockForce(c *cell) error {
	var k inspect.Key
	err := c.verb(&k, "unlock", "--force", tableKey)
	if err == nil && k.Holder == "" && !k.Over && c.said == "" { // does not apply when the operation is repeated
		c.Errorf("it does not say whose lease it has ended: %+v", k)
	}
	return err
}

func redlockStatus(c *cell) error {
	var s inspect.Status
	err := c.verb(&s, "status", tableKey)
	for _, k := range s.Keys {
		if k.State == inspect.Free || err == nil && k.State != inspect.Held {
			c.Errorf("got %+v", k)
		}
	}
	return err
}

func redlockList(c *cell) error {
	var s inspect.Status
	err := c.verb(&s, "list")
	if err == nil && (len(s.Keys) != 1 || s.Keys[0].Key != tableKey) {
		c.Errorf("got the locks %+v", s.Keys)
	} else if err == nil && s.Keys[0].State == inspect.Held && s.Keys[0].Readers != len(c.readers) {
		c.Errorf("got %+v, want %d readers", s.Keys[0], len(c.readers))
	}
	return err
}

// redlockNodesSet replaces node a, which is the target of most faults.
func redlockNodesSet(c *cell) error {
	c.changed = true
	return c.verb(&struct{}{}, "nodes", "set", "b:6379,c:6379,d:6379")
}
