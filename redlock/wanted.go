package redlock

import (
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// Wanted returns a channel that is closed when another caller waits for the lock, in this process
// or another one. A holder that can finish early may do so; nothing else depends on it.
//
// Another process is heard of within a round trip. If it waited before the first call of Wanted,
// that takes two seconds. One holder of a semaphore is told every two seconds, until a slot
// is free. In mode [Plain], only callers of this process are heard of. Calls that do not wait,
// such as [Locker.TryLock], do not count.
func (s *Lease) Wanted() <-chan struct{} {
	if s == nil {
		return nil
	}
	a, c := s.attempt, s.attempt.locker.core
	a.mu.Lock()
	defer a.unlockMu()
	if s.wanted != nil || s.err() != nil {
		return s.wanted
	}
	s.wanted = make(chan struct{})
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, key := range a.resource.keys {
		c.wanted[key] = s
	}
	for _, key := range a.resource.keys { // after the first loop: tellHolder forgets all keys of s
		if q := c.queues[queueOf(key)]; q != nil && q.waiters.Len() > 0 && (!q.shared || q.others != nil) {
			c.tellHolder(key)
		}
	}
	if a.locker.cfg.Mode != Plain {
		for _, n := range c.group.Members.Load().Voters {
			n.Subscribe()
		}
	}
	return s.wanted
}

// tellSlotHolder tells one holder of a semaphore that callers of q wait for any slot. Callers hold
// mu.
func (c *core) tellSlotHolder(q *localQueue) {
	for key := range c.wanted {
		if queueOf(key) == q.name {
			c.tellHolder(key)
			return
		}
	}
}

// tellHolder closes the channel of the lease on key, if its holder has asked for one. Callers hold
// mu.
func (c *core) tellHolder(key string) {
	if s := c.wanted[key]; s != nil {
		close(s.wanted)
		c.forgetWanted(s)
	}
}

// forgetWanted forgets the channel of a lease. Callers hold mu.
func (c *core) forgetWanted(s *Lease) {
	for _, key := range s.attempt.resource.keys {
		if c.wanted[key] == s {
			delete(c.wanted, key)
		}
	}
}

// wantedAgain is the shortest time after which a second notification of one node is no late one.
const wantedAgain = time.Second

// Wanted tells the holder of key that another process waits. It implements [node.Listener].
//
// A grant may reach a far node after its process has got the lock from the others, and has unlocked
// it. So one node's word is not enough: a majority must tell, or a node must tell again, because
// the process still waits.
func (c listener) Wanted(index int, key, owner string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.wanted[key]
	if s == nil || owner != "" && owner != s.Owner() {
		return
	}
	now := clock.Now()
	again := s.wantedOn.Has(index) && now.Sub(s.wantedSince) >= wantedAgain
	if s.wantedOn == 0 {
		s.wantedSince = now
	}
	s.wantedOn = s.wantedOn.With(index)
	if again || c.group.Members.Load().Rule.Won(s.wantedOn) {
		c.tellHolder(key)
	}
}
