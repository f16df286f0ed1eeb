package memory

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/alicebob/miniredis/v2/server"
)

// Group is a master, its replicas, and an address that points to one of those servers. There is no
// automatic failover: the test acts as Sentinel, and may leave several masters running. A Group is
// safe for concurrent use.
//
// An in-sync replica is treated as receiving every write immediately, so no replication stream is
// needed. Instead, the replica gets a copy of database 0 when it falls behind, is promoted, or is
// queried. PUBLISH messages are not replicated.
type Group struct {
	Servers []*Node // the first server is the initial master

	// changing is held while the replication topology changes and while data is copied. The lock order
	// is changing, then a server's lock, then mu.
	changing sync.Mutex

	mu        sync.Mutex
	addressed *Node           // guarded by mu
	states    map[*Node]*role // guarded by mu, as are the roles themselves
	histories int             // guarded by mu; number of replication IDs generated
	lag       time.Duration   // guarded by mu; how long replicas take to confirm a write
	syncTime  time.Duration   // guarded by mu; how long a full sync takes
	minGood   int             // guarded by mu; min-replicas-to-write
	changed   chan struct{}   // guarded by mu; closed when a link changes, to wake WAIT
}

// role is one server's replication state.
type role struct {
	master                  *Node // nil if the server is a master
	link                    replicaLink
	stalledAt               time.Time // when the replica stalled, if it is stalled
	syncEnds                time.Time // when its full sync completes; zero if the sync is stuck
	offset                  int       // number of writes applied; an in-sync replica uses its master's offset
	id, formerID            string    // master_replid and master_replid2
	formerOffset            int       // its offset when it was promoted
	fullSyncs, partialSyncs int
}

// continues reports whether the master's history includes all of the replica's writes, so that a
// partial resync is enough. That is not the case if the replica received writes from the old master
// after the promotion.
func (r *role) continues(replica *role) bool {
	return replica.id == r.id || (replica.id == r.formerID && replica.offset <= r.formerOffset)
}

// lag returns the whole seconds since the master last heard from the replica, as INFO reports it.
// Redis reports 0 for a replica that is not online, however long it has been silent.
func (r *role) lag() int {
	if r.link != stalled {
		return 0
	}
	return int(time.Since(r.stalledAt).Seconds())
}

// replicaLink is the state of a replica's connection to its master.
type replicaLink int

const (
	disconnected replicaLink = iota
	inSync
	stalled // the master lists the replica as connected, but no data arrives
	syncing // awaiting a full sync; the replica keeps its old data and confirms no writes
)

// maxLag is Redis's default min-replicas-max-lag, in seconds.
const maxLag = 10

var noID = strings.Repeat("0", 40)

// NewGroup makes the given servers replicas of master, which may already be in use. The group's
// address initially points to master.
func NewGroup(master *Node, replicas ...*Node) *Group {
	g := &Group{
		Servers: append([]*Node{master}, replicas...), addressed: master,
		states: make(map[*Node]*role), changed: make(chan struct{}),
	}
	for _, n := range g.Servers {
		g.states[n] = &role{id: g.newIDLocked(), formerID: noID}
	}
	for _, n := range g.Servers {
		n.group.Store(g)
	}
	for _, n := range replicas {
		g.Follow(n, master)
	}
	return g
}

func (g *Group) newIDLocked() string {
	g.histories++
	return sha(fmt.Sprint(g.Servers[0].Name, " history ", g.histories))
}

// Addressed returns the server that the group's address points to.
func (g *Group) Addressed() *Node {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.addressed
}

// Masters returns the servers that are not replicas.
func (g *Group) Masters() []*Node {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(g.Servers), func(n *Node) bool { return g.states[n].master != nil })
}

// Move points the group's address at n. Existing connections are not affected.
func (g *Group) Move(n *Node) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.addressed = n
}

// Dialer is like [Node.Dialer], but connects to whichever server the group's address points to at
// dial time.
func (g *Group) Dialer(client ...*Link) Dialer {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		return g.Addressed().Dialer(client...)(ctx, network, addr)
	}
}

// Failover performs a complete failover: it promotes n, makes all other servers replicate from n, and
// points the address at n. Clients of the old master keep their connections.
func (g *Group) Failover(n *Node) {
	g.Promote(n)
	for _, other := range g.Servers {
		if other != n {
			g.Follow(other, n)
		}
	}
	g.Move(n)
}

// Promote turns a replica into a master, like REPLICAOF NO ONE. The old master keeps serving clients,
// with one replica fewer.
func (g *Group) Promote(n *Node) {
	g.change(n, func(r *role) {
		if r.master != nil {
			r.master, r.link = nil, disconnected
			r.formerID, r.formerOffset, r.id = r.id, r.offset, g.newIDLocked()
		}
	})
}

// Follow makes n a replica of master. n is in sync immediately unless it needs a full sync, which
// takes the time set by [Group.SlowSyncs]. If n is a stalled replica of master, it resumes on its
// existing connection. If n was a master, its own replicas are disconnected.
func (g *Group) Follow(n, master *Node) {
	g.disconnectReplicas(n)
	g.change(n, func(r *role) {
		m, connected := g.states[master], r.master == master && r.link != disconnected
		r.master = master
		switch {
		case connected && r.link == syncing:
			if r.syncEnds.IsZero() {
				g.beginSyncLocked(n)
			}
		case connected:
			r.link = inSync
		case m.continues(r):
			m.partialSyncs++
			r.link, r.id = inSync, m.id
		default:
			m.fullSyncs++ // Redis counts a full sync when the replica asks for it.
			g.beginSyncLocked(n)
		}
	})
}

// beginSyncLocked starts a full sync of n. The sync completes automatically, unless the link changes
// first.
func (g *Group) beginSyncLocked(n *Node) {
	end := func(r *role) {
		if r.link == syncing && !r.syncEnds.IsZero() && !time.Now().Before(r.syncEnds) {
			r.link, r.id, r.formerID = inSync, g.states[r.master].id, noID
		}
	}
	r := g.states[n]
	r.link, r.syncEnds = syncing, time.Now().Add(g.syncTime)
	if g.syncTime == 0 {
		end(r)
		return
	}
	time.AfterFunc(g.syncTime, func() { g.change(n, end) })
}

// Stall makes a replica lag: it stays connected, but no longer receives or confirms writes. A full
// sync in progress hangs.
func (g *Group) Stall(n *Node) {
	g.change(n, func(r *role) {
		r.syncEnds = time.Time{}
		if r.link == inSync {
			r.link, r.stalledAt = stalled, time.Now()
		}
	})
}

// SlowSyncs sets the duration of future full syncs, which is initially zero. With Redis's defaults, a
// full sync takes at least 5 s (repl-diskless-sync-delay).
func (g *Group) SlowSyncs(d time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.syncTime = d
}

// SetMinReplicas sets min-replicas-to-write on all servers. A master rejects writes with NOREPLICAS
// while fewer than count replicas are online with a lag of at most 10 s.
func (g *Group) SetMinReplicas(count int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.minGood = count
}

// SlowReplicas sets how long in-sync replicas take to confirm a write.
func (g *Group) SlowReplicas(lag time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.lag = lag
}

// Disconnect closes a replica's connection to its master.
func (g *Group) Disconnect(n *Node) {
	g.change(n, func(r *role) { r.link = disconnected })
}

func (g *Group) disconnectReplicas(master *Node) {
	for _, n := range g.Servers {
		if of, _ := g.masterOf(n); of == master {
			g.Disconnect(n)
		}
	}
}

// restarted closes the replication links of a restarting server and resets its counters. The server
// keeps its role.
func (g *Group) restarted(n *Node) {
	g.disconnectReplicas(n)
	g.change(n, func(r *role) { *r = role{master: r.master, id: g.newIDLocked(), formerID: noID} })
}

// change applies a change to n's role. If n was in sync, it receives a copy of its master's data. The
// copy is made after the change, so that it includes every write that n confirmed. Scripts on n are
// blocked in the meantime.
func (g *Group) change(n *Node, change func(*role)) {
	g.changing.Lock()
	defer g.changing.Unlock()
	n.tick()
	n.Lock()
	defer n.Unlock()
	master, link := g.masterOf(n)
	g.mu.Lock()
	if link == inSync {
		g.states[n].offset = g.states[master].offset
	}
	change(g.states[n])
	close(g.changed)
	g.changed = make(chan struct{})
	g.mu.Unlock()
	if link == inSync {
		n.restoreLocked(master.dump())
	}
}

// masterOf returns the master of a replica and the state of their link, or nil for a master.
func (g *Group) masterOf(n *Node) (*Node, replicaLink) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.states[n].master, g.states[n].link
}

// answer counts a master's writes, and rejects writes on a replica or on a master with too few
// replicas. It reports whether it replied to the command.
func (g *Group) answer(n *Node, c *server.Peer, cmd string) bool {
	master, link := g.masterOf(n)
	switch {
	case Writes(cmd) && master != nil:
		c.WriteError("READONLY You can't write against a read only replica.")
		return true
	case Writes(cmd):
		g.mu.Lock()
		defer g.mu.Unlock()
		if !n.scripts.goesOn(c) && g.goodReplicasLocked(n) < g.minGood {
			c.WriteError("NOREPLICAS Not enough good replicas to write.")
			return true
		}
		g.states[n].offset++
	case link == inSync && c != n.scripts.nested:
		g.change(n, func(*role) {}) // Sync the data in case the command is a read.
	}
	return false
}

// answerWait implements WAIT. It blocks until enough replicas have received all previous writes.
func (n *Node) answerWait(c *server.Peer, args []string) bool {
	g := n.group.Load()
	if g == nil || len(args) != 2 {
		return false
	}
	want, _ := strconv.Atoi(args[0])
	ms, _ := strconv.Atoi(args[1])
	timeout := time.NewTimer(time.Duration(ms) * time.Millisecond)
	defer timeout.Stop()
	g.mu.Lock()
	offset, lag := g.states[n].offset, g.lag
	g.mu.Unlock()
	if lag > 0 {
		select {
		case <-time.After(lag):
		case <-timeout.C:
			c.WriteInt(0)
			return true
		case <-n.Ctx.Done():
		}
	}
	for {
		g.mu.Lock()
		isReplica, changed := g.states[n].master != nil, g.changed
		have := g.countReplicasLocked(n, func(r *role) bool { return r.link == inSync || r.offset >= offset })
		g.mu.Unlock()
		if isReplica {
			c.WriteError("ERR WAIT cannot be used with replica instances.")
			return true
		}
		if have < want {
			select {
			case <-changed:
				continue
			case <-timeout.C:
			case <-n.Ctx.Done():
			}
		}
		c.WriteInt(have)
		return true
	}
}

// countReplicasLocked returns the number of master's online replicas that satisfy holds.
func (g *Group) countReplicasLocked(master *Node, holds func(*role) bool) (count int) {
	for _, n := range g.replicasLocked(master) {
		if r := g.states[n]; r.link != syncing && holds(r) {
			count++
		}
	}
	return count
}

// goodReplicasLocked returns how many replicas of master count toward min-replicas-to-write.
func (g *Group) goodReplicasLocked(master *Node) int {
	return g.countReplicasLocked(master, func(r *role) bool { return r.lag() <= maxLag })
}

// replicasLocked returns the replicas that are connected to master.
func (g *Group) replicasLocked(master *Node) (connected []*Node) {
	for _, n := range g.Servers {
		if r := g.states[n]; r.master == master && r.link != disconnected {
			connected = append(connected, n)
		}
	}
	return connected
}

// offsetLocked returns a server's replication offset, measured in writes.
func (g *Group) offsetLocked(r *role) int {
	if r.link == inSync {
		return g.states[r.master].offset
	}
	return r.offset
}

// info returns the replication fields of INFO.
func (g *Group) info(n *Node) [][2]string {
	g.mu.Lock()
	defer g.mu.Unlock()
	own, replicas, name := g.states[n], g.replicasLocked(n), "master"
	if own.master != nil {
		name = "slave"
	}
	fields := [][2]string{
		{"role", name}, {"master_replid", own.id}, {"master_replid2", own.formerID}, {"connected_slaves", strconv.Itoa(len(replicas))},
		{"sync_full", strconv.Itoa(own.fullSyncs)}, {"sync_partial_ok", strconv.Itoa(own.partialSyncs)},
		{"master_repl_offset", strconv.Itoa(g.offsetLocked(own))},
	}
	if g.minGood > 0 {
		fields = append(fields, [2]string{"min_slaves_good_slaves", strconv.Itoa(g.goodReplicasLocked(n))})
	}
	if own.master != nil {
		status, inProgress := "up", "0"
		switch own.link {
		case disconnected:
			status = "down"
		case syncing:
			status, inProgress = "down", "1"
		}
		fields = append(fields, [2]string{"master_link_status", status}, [2]string{"master_sync_in_progress", inProgress})
	}
	for i, replica := range replicas {
		r := g.states[replica]
		state, offset := "online", g.offsetLocked(r)
		if r.link == syncing {
			state, offset = "wait_bgsave", 0
		}
		host, port, _ := net.SplitHostPort(replica.Name)
		line := fmt.Sprintf("ip=%s,port=%s,state=%s,offset=%d,lag=%d", host, port, state, offset, r.lag())
		fields = append(fields, [2]string{fmt.Sprint("slave", i), line})
	}
	return fields
}
