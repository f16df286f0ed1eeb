package main

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// state describes who holds the lock in a cell of TestTable.
type state struct {
	ticket bool // a ticket holds the lock
	// make sets up the state, starting from a free lock.
	make func(c *cell)
	// meanwhile checks the state while a minority of the nodes is faulty. It may be nil.
	meanwhile func(c *cell)
	// end checks the state after the fault is cleared, and then releases the lock as its holder would.
	end func(c *cell)
}

var (
	// free: nobody holds the lock.
	free = state{
		make: func(*cell) {},
		meanwhile: func(c *cell) {
			if c.harm <= oneNode { // otherwise one node missed the release and another is unavailable
				c.checkFree()
			}
		},
		end: func(c *cell) {
			c.followAdvice()
			c.checkFree()
		},
	}

	// expiring: nobody holds the lock, but nodes may keep its key for a TTL.
	expiring = state{end: func(c *cell) {
		time.Sleep(redlock.DefaultTTL)
		c.checkFree()
	}}

	// leased: the process holds the lock.
	leased = state{
		make:      func(c *cell) { c.need(try(c)) },
		meanwhile: (*cell).checkTaken,
		end:       func(c *cell) { c.endLease(c.lease) },
	}

	// rivals: another process holds the lock.
	rivals = state{
		make:      (*cell).lockAsRival,
		meanwhile: (*cell).checkTaken,
		end:       func(c *cell) { c.endLease(c.rivalsLease) },
	}

	// rivalsBriefly: another process holds the lock, and releases it while the operation is waiting.
	rivalsBriefly = state{make: func(c *cell) {
		c.lockAsRival()
		c.releasesSoon = true
	}}

	// rivalSpreads: another process holds the lock through Spread, and its function is slow to return.
	rivalSpreads = state{make: func(c *cell) {
		ctx, leave := context.WithCancel(c.Context())
		c.rivalLeaves = leave
		var spreading sync.WaitGroup
		c.Cleanup(spreading.Wait)
		began := make(chan struct{})
		begin := sync.OnceFunc(func() { close(began) })
		spreading.Go(func() {
			_ = spreadTableKey(ctx, c.rival, func(ctx context.Context) error {
				c.rivalWorks.Store(true)
				defer c.rivalWorks.Store(false)
				begin()
				<-ctx.Done()
				if redlock.FromContext(ctx).Err() == nil {
					time.Sleep(waitTime / 10)
				}
				return nil
			})
		})
		<-began
	}}

	// othersRead: two other processes hold read locks.
	othersRead = state{
		make:      (*cell).lockAsReaders,
		meanwhile: (*cell).checkTaken,
		end:       func(c *cell) { c.endLease(c.readers...) },
	}

	// othersReadBriefly: two other processes hold read locks, and release them while the operation is
	// waiting.
	othersReadBriefly = state{make: func(c *cell) {
		c.lockAsReaders()
		c.releasesSoon = true
	}}

	// allRead: the process and two others hold read locks.
	allRead = state{
		make: func(c *cell) {
			c.lockAsReaders()
			c.need(tryRLock(c))
		},
		meanwhile: (*cell).checkTaken,
		end:       func(c *cell) { c.endLease(c.readers[0], c.readers[1], c.lease) },
	}

	// lastReader: the process holds a read lock, and the other two readers have unlocked.
	lastReader = state{make: func(c *cell) {
		allRead.make(c)
		for _, lease := range c.readers {
			c.need(lease.Unlock(c.Context()))
		}
	}}

	// lost: the process was paused for longer than its lease, and another process holds the lock.
	lost = state{make: func(c *cell) {
		c.need(try(c))
		c.process.pause(redlock.DefaultTTL + time.Second)
		c.process.awaitEndOfPause()
		c.lockAsRival()
	}}

	// ticketed: a ticket holds the lock for its full validity period. The process that created it has
	// exited.
	ticketed = state{
		ticket:    true,
		make:      (*cell).makeTicket,
		meanwhile: (*cell).checkTaken,
		end: func(c *cell) {
			if c.inDoubt && c.harm == twoNodes { // One node missed the ticket, and another is unavailable.
				c.checkKept()
				c.must("unlock", c.ticket)
			} else if !c.followAdvice() {
				c.checkKept()
				lease, err := c.rival.Resume(c.Context(), c.ticket)
				c.need(err)
				c.newHolder(lease.Fence())
				c.need(lease.Unlock(c.Context()))
			}
			c.checkFree()
		},
	}

	// resumed: the process holds the lock after resuming the ticket.
	resumed = state{make: func(c *cell) {
		c.makeTicket()
		c.need(resume(c))
	}}

	// used: another process holds the lock after resuming the ticket.
	used = state{make: func(c *cell) {
		c.makeTicket()
		var err error
		c.rivalsLease, err = c.rival.Resume(c.Context(), c.ticket)
		c.need(err)
	}}

	// finished: a Once job has run, and its key stays locked for the requested time.
	finished = state{
		make: func(c *cell) {
			c.until = time.Now().Add(jobTime)
			c.need(c.rival.Once(c.Context(), tableKey, jobTime, func(context.Context) error { return nil }))
		},
		meanwhile: (*cell).checkTaken,
		end: func(c *cell) {
			c.checkKept()
			time.Sleep(jobTime * 5 / 4)
			c.checkFree()
		},
	}

	// finishedOrFree: the job's key stays locked if the job started, and is free otherwise.
	finishedOrFree = state{end: func(c *cell) {
		if c.lease != nil {
			finished.end(c)
		} else {
			free.end(c)
		}
	}}

	// forced: the holder has lost the lock, and learns this before anyone else acquires it.
	forced = state{
		meanwhile: func(c *cell) {
			for _, lease := range c.othersLeases() {
				if lease.Err() == nil {
					c.checkTaken()
				}
			}
		},
		end: func(c *cell) {
			if c.ticket != "" {
				if _, err := c.rival.Resume(c.Context(), c.ticket); !errors.Is(err, redlock.ErrLost) {
					c.Errorf("Resume after force: got %v", err)
				}
			}
			time.Sleep(restartWait)
			for _, lease := range c.othersLeases() {
				if !errors.Is(lease.Err(), redlock.ErrLost) {
					c.Errorf("the lease after force: got %v", lease.Err())
				}
			}
			c.checkFree()
		},
	}

	// repeatable: the operation may have partially completed, and running it again completes it.
	repeatable = state{end: func(c *cell) {
		if err := c.op.do(c); !errors.Is(err, redlock.ErrLost) { // ErrLost means that the first run used the ticket
			c.need(err)
		}
		c.op.then.end(c)
	}}
)

func (c *cell) lockAsRival() {
	var err error
	c.rivalsLease, err = c.op.on.try(c.Context(), c.rival)
	c.need(err)
	c.newHolder(c.rivalsLease.Fence())
}

func (c *cell) lockAsReaders() {
	for range 2 {
		lease, err := c.newLocker(c.dial, io.Discard).TryRLock(c.Context(), tableKey)
		c.need(err)
		c.newReader(lease.Fence())
		c.readers = append(c.readers, lease)
	}
}

func (c *cell) makeTicket() {
	c.until = time.Now().Add(ticketTime)
	c.ticket = c.must("lock", "--for", ticketTime.String(), tableKey)
}

// checkFree checks that another process can acquire the lock immediately.
func (c *cell) checkFree() {
	c.Helper()
	lease, err := c.op.on.try(c.Context(), c.rival)
	if err != nil {
		c.Fatalf("the lock is not free: %v", err)
	}
	c.newHolder(lease.Fence())
	c.need(lease.Unlock(c.Context()))
}

// checkTaken checks that another process's attempt to lock fails with ErrHeld.
func (c *cell) checkTaken() {
	c.Helper()
	if _, err := c.op.on.try(c.Context(), c.rival); !errors.Is(err, redlock.ErrHeld) {
		c.Fatalf("a newcomer: got %v, want that the lock is held", err)
	}
}

// checkKept checks that a majority of the nodes keeps the key until at least c.until.
func (c *cell) checkKept() {
	c.Helper()
	c.checkTaken()
	if kept := c.keysLeft(time.Until(c.until)); len(kept) < 2 {
		c.Errorf("only these last until %s: %q", c.until.Format(time.TimeOnly), kept)
	}
}

// endLease checks that the leases outlive their TTL, and then unlocks them one by one. Each must
// exclude other processes until it is unlocked.
func (c *cell) endLease(leases ...*redlock.Lease) {
	c.Helper()
	time.Sleep(redlock.DefaultTTL)
	for _, lease := range leases {
		if c.harm < outage || lease.Err() == nil {
			c.need(lease.Err())
			c.checkTaken()
			c.need(lease.Unlock(c.Context()))
		}
	}
	c.checkFree()
}

// followAdvice force-unlocks the key if the operation's error suggested doing so, and reports whether
// it did.
func (c *cell) followAdvice() bool {
	if !strings.Contains(c.said, "unlock --force") {
		return false
	}

	if before, _, _ := strings.Cut(c.said, "unlock --force"); !strings.Contains(before, "stop all work") {
		c.Errorf("the advice is %q, want it to stop a later holder's work before it forces the key", c.said)
	}
	if c.op.given.ticket {
		if status := c.must("status", tableKey); !strings.Contains(status, "held by") {
			c.Errorf("redlock status printed %q, want a holder for --force to revoke", status)
		}
	}
	args := []string{"unlock", "--force", tableKey}
	if strings.Contains(c.said, "--max-ttl") {
		args = append(args, "--max-ttl", maxTTL.String())
	}
	c.must(args...)
	time.Sleep(restartWait)
	return true
}

// members returns the deployment's current masters.
func (c *cell) members() (masters []*memory.Node) {
	nodes := c.nodes[:3]
	if c.changed {
		nodes = c.nodes[1:4]
	}
	for _, n := range nodes {
		if g := c.groups[n.Name]; g != nil {
			n = g.Addressed()
		}
		masters = append(masters, n)
	}
	return masters
}
