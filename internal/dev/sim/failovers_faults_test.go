package sim

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node"
)

// This file implements a fleet's faults. A shard has one fault at a time, and each fault leaves a
// single master that all other servers follow. The faults stay within the assumptions of
// docs/safety.md: unless Replicas covers all servers, either the old master is dead or every client's
// address switches to the new master immediately.

// disturb injects a series of faults into a shard.
func (f *fleet) disturb(s *shard) {
	faults := []func(*shard){f.restartMaster, f.evict, f.evict, f.failDials}
	if f.replicas > 0 {
		faults = append(faults, f.loseReplicas, f.loseReplicas, f.failDials, f.switchOver, f.switchOver, f.switchOver,
			f.crash, f.crash, f.crash, f.crash, f.partition, f.partition)
	}
	if f.onlyTickets {
		faults = []func(*shard){f.crash, f.crash, f.partition}
	}
	// With three nodes, inject fewer faults per node, or a majority would rarely be available.
	for range 1 + 3/len(f.shards) {
		time.Sleep(upTo(s.r, time.Duration(2+len(f.shards))*f.maxTTL))
		f.count(&f.tally.faults)
		pick(s.r, faults...)(s)
	}
	time.Sleep(f.maxTTL)
}

// replicas returns the shard's replicas in random order. It is meaningful only between faults.
func (s *shard) replicas() []*memory.Node {
	return shuffled(s.r, except(s.Servers, []*memory.Node{s.Addressed()}))
}

// tell records an event that affects the given servers.
func (f *fleet) tell(what string, servers ...*memory.Node) { f.note("%s %s", names(servers), what) }

// makeMaster promotes a replica and points the shard's address at it.
func (f *fleet) makeMaster(s *shard, next *memory.Node) {
	f.tell("is promoted", next)
	if onlyConfirmer := f.replicas == 1 && f.coverage.hasAlwaysHeld(); !onlyConfirmer {
		f.lostWrites.Store(true)
	}
	if f.onlyTickets || s.r.IntN(4) == 0 {
		f.failDisk(s, next)
	}
	s.Promote(next)
	s.Move(next)
	f.promotion.Store(int64(f.now()))
	f.count(&f.tally.promotions)
	time.Sleep(upTo(s.r, pick(s.r, f.maxTTL/20, f.maxTTL/4))) // next has no replicas until Sentinel reconfigures the others.
}

// await blocks until a client signals event, or until a timeout. It lets a fault occur right after a
// grant, when the lease has the most time left.
func (f *fleet) await(event <-chan struct{}) {
	select {
	case <-event:
	case <-time.After(3 * f.maxTTL):
	}
}

// fallBehind stalls a replica until it has missed a grant, which is often the Resume of a ticket.
func (f *fleet) fallBehind(s *shard, n *memory.Node) {
	if f.onlyTickets || s.r.IntN(4) == 0 {
		f.await(f.detached)
	}
	f.tell("lags", n)
	s.Stall(n)
	f.await(f.granted)
	time.Sleep(upTo(s.r, pick(s.r, f.maxTTL/50, f.maxTTL/50, f.maxTTL)))
}

// wake wakes a goroutine that is waiting on the channel, if there is one.
func wake(waiter chan<- struct{}) {
	select {
	case waiter <- struct{}{}:
	default:
	}
}

// follow makes servers replicate from master. It disconnects their clients at random, because
// Sentinel does so but a managed service's failover may not.
func (f *fleet) follow(s *shard, master *memory.Node, servers ...*memory.Node) {
	for _, n := range servers {
		f.tell("follows "+names([]*memory.Node{master}), n)
		s.Follow(n, master)
		if s.r.IntN(2) == 0 {
			n.Reset()
		}
	}
	s.syncedAt = time.Now().Add(f.syncTime)
}

// switchOver simulates SENTINEL FAILOVER, in which the old master keeps serving clients for a while.
func (f *fleet) switchOver(s *shard) {
	// Sentinel promotes a replica that it has seen in sync. By then, clients have seen that replica too.
	time.Sleep(time.Until(s.syncedAt.Add(2 * node.InfoInterval)))
	_, end := f.coverage.beginTwoMasters()
	defer end()
	old, replicas := s.Addressed(), s.replicas()
	f.tell("is replaced in a planned failover", old)
	f.makeMaster(s, replicas[0])
	f.follow(s, replicas[0], replicas[1:]...)
	time.Sleep(upTo(s.r, 3*f.maxTTL))
	f.follow(s, replicas[0], old)
}

// crash kills the master, often while the replica that will be promoted is lagging. The old master
// comes back as a replica.
func (f *fleet) crash(s *shard) {
	old, replicas := s.Addressed(), s.replicas()
	if f.onlyTickets || s.r.IntN(2) == 0 {
		f.fallBehind(s, replicas[0])
	}
	if s.r.IntN(2) == 0 {
		f.tell("is killed", old)
		old.SetFault(memory.Cut)
	} else {
		f.tell("drops all packets", old)
		old.Slow(0, time.Hour)
		old.SetFault(memory.BlackHole)
	}
	time.Sleep(upTo(s.r, pick(s.r, f.maxTTL/10, f.maxTTL/10, f.maxTTL))) // down-after-milliseconds
	f.makeMaster(s, replicas[0])
	f.follow(s, replicas[0], replicas[1:]...)
	wake(f.alert)
	time.Sleep(upTo(s.r, 3*f.maxTTL))
	old.SetFault(memory.Cut)
	old.Restart(false)
	f.follow(s, replicas[0], old)
	old.Slow(0, 0)
	old.SetFault(memory.Healthy)
}

// partition promotes a replica while the old master keeps serving the first process. Either side may
// win in the end, and with two replicas, the second replica may switch sides before then. If Replicas
// does not cover the servers, partition performs a different kind of failover instead.
func (f *fleet) partition(s *shard) {
	covered, end := f.coverage.beginTwoMasters()
	defer end()
	switch {
	case !covered && f.onlyTickets:
		f.crash(s)
		return
	case !covered:
		f.switchOver(s)
		return
	}
	old, replicas := s.Addressed(), s.replicas()
	if f.onlyTickets || s.r.IntN(2) == 0 {
		f.fallBehind(s, replicas[0])
	}
	f.tell("is cut off with process 1", old)
	s.stale.Store(old)
	defer s.stale.Store(nil)
	for _, n := range replicas {
		s.Stall(n)
	}
	time.Sleep(upTo(s.r, pick(s.r, f.maxTTL/10, f.maxTTL)))
	f.makeMaster(s, replicas[0])
	f.follow(s, replicas[0], replicas[1:]...)
	for range s.r.IntN(3) {
		if s.r.IntN(3) == 0 {
			f.failDials(s)
		}
		time.Sleep(upTo(s.r, 2*f.maxTTL))
		f.follow(s, pick(s.r, old, replicas[0]), replicas[1:]...)
	}
	time.Sleep(upTo(s.r, 2*f.maxTTL))
	winner := pick(s.r, old, replicas[0], replicas[0])
	s.Move(winner)
	f.follow(s, winner, s.replicas()...)
}

// loseReplicas makes one or all replicas lag, disconnect or restart.
func (f *fleet) loseReplicas(s *shard) {
	lost := s.replicas()[:1+s.r.IntN(f.replicas)]
	for _, n := range lost {
		switch s.r.IntN(3) {
		case 0:
			f.tell("lags", n)
			s.Stall(n)
		case 1:
			f.tell("loses the connection to its master", n)
			s.Disconnect(n)
		default:
			restart(f.simulation, n, false)
		}
	}
	wake(f.alert)
	time.Sleep(upTo(s.r, 3*f.maxTTL))
	f.follow(s, s.Addressed(), lost...)
}

// restartMaster restarts the master before any Sentinel notices. Only a master without replicas may
// come back empty, because not all clients set Replicas (A7).
func (f *fleet) restartMaster(s *shard) {
	forget := f.replicas == 0 && s.r.IntN(4) == 0
	if forget {
		f.lostWrites.Store(true)
	}
	if s.r.IntN(3) == 0 {
		f.failDisk(s, s.Addressed())
	}
	restart(f.simulation, s.Addressed(), forget)
	f.follow(s, s.Addressed(), s.replicas()...)
}

func restart(w *simulation, n *memory.Node, forget bool) {
	w.note("%s restarts; empty: %t", names([]*memory.Node{n}), forget)
	n.SetFault(memory.Cut)
	n.Restart(forget)
	n.SetFault(memory.Healthy)
}

// evict makes the master evict keys that have a TTL. Memory pressure often leads to a restart, which
// resets the eviction counter.
func (f *fleet) evict(s *shard) {
	if !s.evicts {
		s.allowEvictions()
		f.tell("get an eviction policy", s.Servers...)
		// Let a client observe the policy first. Otherwise the node could lose data undetectably,
		// violating A3.
		f.command(f.newInstance(0, s.r), func(d *inspect.Deployment) { d.Status(context.Background()) })
		time.Sleep(upTo(s.r, 2*f.maxTTL))
	}
	if s.r.IntN(2) == 0 {
		f.await(f.granted)
	}
	master := s.Addressed()
	f.lostWrites.Store(true)
	for _, key := range master.Keys() {
		if master.TTL(key) > 0 && s.r.IntN(4) > 0 {
			f.tell("evicts "+key, master)
			master.Evict(key)
		}
	}
	if s.r.IntN(2) == 0 {
		f.restartMaster(s)
	}
}

func (s *shard) allowEvictions() {
	s.evicts = true
	for _, n := range s.Servers {
		n.SetInfo(map[string]string{"maxmemory": "1000000", "maxmemory_policy": "volatile-lru"})
	}
}

// failDisk makes a server reject writes for a while, so that it cannot record a restart wait. The
// fault clears automatically.
func (f *fleet) failDisk(s *shard, n *memory.Node) {
	lasts := upTo(s.r, f.maxTTL/2)
	f.tell(fmt.Sprint("cannot save for ", lasts), n)
	n.SetDiskFailing(true)
	time.AfterFunc(lasts, func() { n.SetDiskFailing(false) })
}

// failDials breaks some processes' connections to a shard's address, and makes their next dials fail
// or time out. The servers' own addresses still work.
func (f *fleet) failDials(s *shard) {
	var all sync.WaitGroup
	for _, p := range shuffled(s.r, f.busy)[:1+s.r.IntN(len(f.busy))] {
		route, lasts := p.routes[s], upTo(s.r, f.maxTTL)
		if s.r.IntN(3) == 0 {
			f.note("dials of process %d to %s are refused for %v", p.id, s.addr, lasts)
			route.SetFault(memory.Cut)
		} else {
			f.note("dials of process %d to %s time out for %v", p.id, s.addr, lasts)
			route.Slow(0, time.Hour)
			route.Reset()
		}
		all.Go(func() {
			time.Sleep(lasts)
			route.Slow(0, 0)
			route.SetFault(memory.Healthy)
		})
	}
	all.Wait()
}
