package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/quorum"
)

// Group is the nodes of one client. It begins with those that the client was given, learns the
// deployment's list from any of them, and follows when that changes (R10). It also decides which
// nodes may vote. It is safe for concurrent use.
type Group struct {
	cfg        Config
	given      []*redis.Options
	Members    atomic.Pointer[Members] // the present ones; only the Group stores them
	background sync.WaitGroup          // goroutines for which Close waits
	open       context.Context         // ends when Close begins
	end        context.CancelFunc
	// lastPause has one value: the last pause of this machine. A node takes it out while it finds out
	// whether there was another one. A mutex would not do: time does not go on in a testing/synctest
	// bubble while a goroutine waits for one.
	lastPause chan pause

	mu        sync.Mutex
	views     []view                  // guarded by mu; by index; a node that is down keeps its last one
	heard     quorum.Set              // guarded by mu; nodes that have answered, or could not
	settled   bool                    // guarded by mu; it is known which nodes may vote
	news      chan struct{}           // guarded by mu; closed when a node answers or fails; nil: nobody waits
	unsaved   unsaved                 // guarded by mu; all that the nodes have told
	warned    map[string]bool         // guarded by mu; what the logger was told about this client's settings
	closed    bool                    // guarded by mu
	leaving   []*Node                 // guarded by mu; they are no members any more, and are to be closed
	confirmed clock.Instant           // guarded by mu; when a node of this deployment has answered last
	proposed  *List                   // guarded by mu; the list of an operator, if this client is one
	missed    map[string]clock.Window // guarded by mu; see CopyLater; nil while copyMissed does not run
	idleTimer *time.Timer             // guarded by mu; calls askIdle
}

// Open returns a Group that begins with the nodes that options lead to. It does not connect yet.
func Open(options []*redis.Options, cfg Config) *Group {
	g := &Group{given: options, lastPause: make(chan pause, 1), warned: make(map[string]bool)}
	g.open, g.end = context.WithCancel(context.Background())
	g.lastPause <- pause{}
	g.background.Add(1) // until Close: Wait must not meet the first goroutine
	cfg.group = g
	g.cfg = cfg
	m := &Members{Rule: quorum.Majority(len(options)), MaxTTL: cfg.Settings.MaxTTL, stored: cfg.Settings}
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, o := range options {
		g.views[g.addNode(m, o)].given = true
	}
	m.Voters = m.Nodes
	g.Members.Store(m)
	return g
}

// addNode adds a node to m, and returns its index. Callers hold mu.
func (g *Group) addNode(m *Members, o *redis.Options) int {
	i := len(m.Nodes)
	if i == quorum.MaxNodes { // a node that is closed, or is no member, gives way
		if i = slices.IndexFunc(g.views, func(v view) bool { return v.removed }); i < 0 {
			i = slices.IndexFunc(g.views, func(v view) bool { return v.memberID == "" })
			g.leaving = append(g.leaving, m.Nodes[i])
		}
	}
	n := newNode(i, o, g.cfg)
	if i == len(m.Nodes) {
		m.Nodes, g.views = append(m.Nodes, nil), append(g.views, view{})
	}
	m.Nodes[i], g.views[i] = n, view{addr: n.addr}
	return i
}

// Close closes all nodes, as [Node.Close] does, and returns their errors by index. When a majority
// has confirmed everything, the others get less time.
func (g *Group) Close(ctx context.Context) (m *Members, errs []error) {
	g.mu.Lock()
	first := !g.closed
	g.closed = true // from now on, the members do not change
	if g.idleTimer != nil {
		g.idleTimer.Stop()
	}
	views := slices.Clone(g.views)
	g.mu.Unlock()
	g.end()
	m = g.Members.Load()
	errs = make([]error, len(m.Nodes))
	var done atomic.Uint64 // a quorum.Set
	majority := make(chan struct{})
	for i, n := range m.Nodes {
		if views[i].removed {
			continue
		}
		g.background.Go(func() {
			if errs[i] = n.Close(ctx, majority); errs[i] != nil {
				return
			}
			one := quorum.Set(0).With(i)
			if before := quorum.Set(done.Or(uint64(one))); !m.Rule.Won(before) && m.Rule.Won(before|one) {
				close(majority)
			}
		})
	}
	if first {
		g.background.Done()
	}
	g.background.Wait()
	return m, errs
}

// setInfo stores a node's info, for which it was asked at sent. The answer may have waited for long
// in a process that was stopped.
func (g *Group) setInfo(n *Node, info Info, sent clock.Instant) {
	g.reconsider(func() {
		if g.Members.Load().Nodes[n.Index] != n { // another node has its index now
			return
		}
		g.views[n.Index].info, g.views[n.Index].at = info, sent
		if g.Members.Load().List.otherDeployment(info) == nil {
			g.confirmed = sent
			g.unsaved = g.unsaved.learn(info)
		}
		g.heard = g.heard.With(n.Index)
	})
}

// reconsider changes what the group knows. Then it follows the newest list, and decides about all
// nodes again.
func (g *Group) reconsider(change func()) {
	g.mu.Lock()
	change()
	m, before := g.followMaxTTL(g.newestMembers()), g.Members.Load()
	g.refresh(m)
	verdicts, settled := judge(g.views, m, g.cfg.Settings)
	g.Members.Store(m)
	g.spreadUnsaved(m, verdicts)
	for i, v := range verdicts {
		// In this mode, nodes remember nothing.
		if g.cfg.Plain && v.refusal != nil && !v.refusal.wrongServer() {
			v = verdict{}
		}
		if last := m.Nodes[i].verdict.Swap(&v); v.update.Unsaved != "" && last.update.Unsaved == "" {
			if n := m.Nodes[i]; n.OpenFor(clock.Now()) > 0 { // otherwise its first request, or Check, tells it
				n.askInfo()
			}
		}
	}
	for _, n := range g.leaving { // now that nobody begins a request to them
		g.background.Go(func() { _ = n.Close(context.Background(), nil) })
	}
	g.leaving = nil
	if m.List != nil && g.idleTimer == nil && !g.closed {
		g.idleTimer = time.AfterFunc(g.fresh(m), g.askIdle)
	}
	g.settle(settled)
	given := quorum.All(len(g.given))
	if m.List != nil && m.List.Next == nil && m.Rule.Members() != given && given&^g.heard == 0 {
		g.warnOnce(Outdated, "nodes", m.List.String())
	}
	if own := g.cfg.Settings.MaxTTL; own < m.Settings().MaxTTL {
		g.warnOnce(ShortMaxTTL, "own", own, "nodes", m.Settings().MaxTTL)
	}
	g.mu.Unlock()
	if m != before && g.cfg.Listener != nil {
		g.cfg.Listener.Changed()
	}
}

// warnOnce logs a message, unless it was logged before. Callers hold mu.
func (g *Group) warnOnce(message string, args ...any) {
	if !g.warned[message] {
		g.warned[message] = true
		g.cfg.Logger.Warn(message, args...)
	}
}

// followMaxTTL returns m with the MaxTTL in the meta keys of its nodes, if its list does not say
// one. Should they differ, leases get the shortest one, and restart waits the longest. Callers hold
// mu.
func (g *Group) followMaxTTL(m *Members) *Members {
	if g.cfg.Plain || m.List != nil && len(m.List.Settings) > 0 {
		return m
	}
	var all []time.Duration
	for _, n := range m.Voters {
		if i := g.views[n.Index].info; i.Meta != "" && i.list.same(m.List) && i.unfit() == nil && i.differs(g.cfg.Settings) == nil {
			all = append(all, i.Settings.MaxTTL)
		}
	}
	if all == nil || slices.Min(all) == m.MaxTTL && slices.Max(all) == m.stored.MaxTTL {
		return m
	}
	next := *m
	next.MaxTTL, next.stored.MaxTTL = slices.Min(all), slices.Max(all)
	return &next
}

// spreadUnsaved adds to the verdicts that nodes store which of them have run without their
// append-only file, and that a node with a void mark has no vote. Callers hold mu.
func (g *Group) spreadUnsaved(m *Members, verdicts []verdict) {
	if g.cfg.Plain {
		return
	}
	if m.List != nil {
		maps.DeleteFunc(g.unsaved, func(id string, _ int64) bool { return !m.List.has(id) })
	}
	for _, n := range m.Voters {
		info, v := g.views[n.Index].info, &verdicts[n.Index]
		if v.refusal != nil || info.Meta == "" || info.cannotVote() != nil || info.list.number() > m.Number {
			continue
		}
		void := g.unsaved.voids(info)
		if void {
			v.refusal = errUnsaved
		}
		if void || !maps.Equal(info.unsaved, g.unsaved) {
			v.update.Unsaved = g.unsaved.String()
		}
	}
}

// refresh marks the answers that do not confirm the list. Some are older than half a MaxTTL: no
// change of the list takes less. Others are from before a node was seen without its data: the same
// server may have given them at another address. A node without its data gets the list back only if
// a majority confirms it. So refresh asks for the marked answers again while there is such a node.
// Callers hold mu.
func (g *Group) refresh(m *Members) {
	now, fresh, lastBlank := clock.Now(), g.fresh(m), clock.Instant{}
	for i := range g.views {
		v := &g.views[i]
		if v.removed || v.info.Clock == 0 || v.info.Meta != "" {
			v.blankAt = clock.Instant{}
			continue
		}
		if v.blankAt == (clock.Instant{}) {
			v.blankAt = v.at
		}
		if v.blankAt.Mono() > lastBlank.Mono() {
			lastBlank = v.blankAt
		}
	}
	for i := range g.views {
		v := &g.views[i]
		// Without a list, a blank node gets none back.
		v.old = now.Sub(v.at) > fresh || m.List != nil && v.at.Mono() < lastBlank.Mono()
		if lastBlank != (clock.Instant{}) && v.old && v.info.Clock > 0 && !v.removed {
			m.Nodes[i].askInfo()
		}
	}
}

// fresh returns for how long an answer confirms the list.
func (g *Group) fresh(m *Members) time.Duration { return m.MaxTTL / 2 }

// askIdle reads the info of nodes again to which this process has sent nothing for a while.
// Otherwise a process that locks once an hour would not notice a change of the nodes before the old
// ones have stopped.
func (g *Group) askIdle() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return
	}
	m, now := g.Members.Load(), clock.Now()
	for _, n := range m.Voters {
		if now.Sub(g.views[n.Index].at) > g.fresh(m) {
			n.askInfo()
		}
	}
	g.idleTimer.Reset(g.fresh(m))
}

// newestMembers returns the members by the newest list that a node has told. It opens nodes that
// this client does not know yet, and notes those that are no longer in the list. Callers hold mu.
func (g *Group) newestMembers() *Members {
	m := g.Members.Load()
	list := m.List
	if g.proposed.number() > list.number() {
		list = g.proposed
	}
	for _, v := range g.views {
		if l := v.info.list; l.number() > list.number() && m.List.otherDeployment(v.info) == nil && v.info.unfit() == nil && v.info.differs(g.cfg.Settings) == nil {
			list = l
		}
	}
	if l := g.renewed(m); l != nil {
		list = l
	}
	if list == nil || g.closed || g.cfg.Plain {
		return m
	}
	next := &Members{List: list, Nodes: slices.Clone(m.Nodes), Number: list.Number, MaxTTL: cmp.Or(list.MaxTTL(), m.MaxTTL)}
	own := g.cfg.Settings
	own.MaxTTL = m.stored.MaxTTL
	next.stored = list.stored(own)
	g.assign(next)
	next.Rule = quorum.Majorities(next.halves[0], next.halves[1])
	for i, n := range next.Nodes {
		next.ids = append(next.ids, g.views[i].memberID)
		if next.Rule.Members().Has(i) {
			next.Voters = append(next.Voters, n)
		}
	}
	complete := !slices.ContainsFunc(g.views, func(v view) bool { return v.memberID != "" && v.info.id != v.memberID })
	for i, n := range next.Nodes {
		switch v := &g.views[i]; {
		case v.memberID != "" || v.removed:
		case v.given && v.info.id == "" && !complete:
			// It may be the member that is still missing, at another address.
			if !g.heard.Has(i) {
				n.Send(Ping())
			}
		default:
			v.removed = true
			g.leaving = append(g.leaving, n)
		}
	}
	if list == m.List && next.Rule == m.Rule && slices.Equal(next.Nodes, m.Nodes) {
		return m
	}
	return next
}

// renewed returns the list of another deployment that a majority of the nodes belongs to, or nil.
// Then all were replaced by empty servers at the same addresses, and set up again, while this
// client was idle. Callers hold mu.
func (g *Group) renewed(m *Members) *List {
	// A load balancer may lead to several deployments.
	if clock.Now().Sub(g.confirmed) <= g.cfg.Settings.MaxTTL {
		return nil
	}
	for _, n := range m.Voters {
		list, nodes := g.views[n.Index].info.list, quorum.Set(0)
		for _, other := range m.Voters {
			if v := g.views[other.Index]; m.List.otherDeployment(v.info) != nil && v.info.list.same(list) && v.info.differs(g.cfg.Settings) == nil {
				nodes = nodes.With(other.Index)
			}
		}
		if m.Rule.Won(nodes) {
			return list
		}
	}
	return nil
}

// assign finds the node for each member of the list of m, and opens those that are missing. Callers
// hold mu.
func (g *Group) assign(m *Members) {
	for i := range g.views {
		g.views[i].memberID = ""
	}
	find := func(member Member, matches ...func(view) bool) (found bool) {
		for _, match := range matches {
			i := slices.IndexFunc(g.views, func(v view) bool { return !v.removed && v.memberID == "" && match(v) })
			if i >= 0 {
				g.views[i].memberID = member.ID
				return true
			}
		}
		return false
	}
	var missing []Member
	for _, member := range m.List.all() {
		byID := func(v view) bool { return v.info.id == member.ID }
		byBoth := func(v view) bool { return byID(v) && slices.Contains(member.Addrs, v.addr) }
		if !g.isAssigned(member) && !find(member, byBoth, byID) {
			missing = append(missing, member)
		}
	}
	// The others have not answered, have lost their ids, or their name leads to another member.
	for _, member := range missing {
		byAddr := func(v view) bool { return slices.Contains(member.Addrs, v.addr) }
		if !g.isAssigned(member) && !find(member, byAddr) {
			i := g.addNode(m, g.optionsFor(member.Addrs[0]))
			g.views[i].memberID = member.ID
			m.Nodes[i].Send(Ping()) // the verdicts on other nodes may depend on its answer
		}
	}
	for half, members := range [][]Member{m.List.Nodes, m.List.Next} {
		for i, v := range g.views {
			if !v.removed && slices.ContainsFunc(members, func(member Member) bool { return member.ID == v.memberID }) {
				m.halves[half] = m.halves[half].With(i)
			}
		}
	}
}

func (g *Group) isAssigned(member Member) bool {
	return slices.ContainsFunc(g.views, func(v view) bool { return !v.removed && v.memberID == member.ID })
}

// failed notes that a node is unavailable. It is called after each exchange that fails. While two
// lists count, it asks the other nodes for a newer one: the nodes of the first list may stop as
// soon as the next ones count alone, and then no round begins that could tell.
func (g *Group) failed(node int) {
	if m := g.Members.Load(); m.halves[1] != 0 {
		for _, n := range m.Voters {
			n.Send(Ping())
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.heard = g.heard.With(node)
	g.views[node].failedAt = clock.Now()
	g.settle(false)
}

// settle notes whether it is known which nodes may vote, and wakes those that await news. Callers
// hold mu.
func (g *Group) settle(settled bool) {
	g.settled = g.settled || settled || g.Members.Load().Rule.Members()&^g.heard == 0
	if g.news != nil {
		close(g.news)
		g.news = nil
	}
}

// awaitVerdicts waits until it is known which nodes may vote, for at most timeout. Only the first
// grants of a locker wait. That costs no time: they need the grants of the same nodes.
func (g *Group) awaitVerdicts(timeout time.Duration) {
	g.await(timeout, func() bool { return g.settled })
}

// toStore returns what a node has to store. A list is given to a node that has lost its data only
// while recent answers of the others confirm it: they may have another one by now.
func (g *Group) toStore(n *Node) Update {
	if n.verdict.Load().update != (Update{}) {
		g.reconsider(func() {})
	}
	return n.verdict.Load().update
}

func sameServerError(addr string) *Error {
	return &Error{Check: "server", text: fmt.Sprintf("the same server as %s, or a copy of it: one server has one vote", addr)}
}

// errMoved is why a vote does not count that was given for another list of nodes: the client asks
// again.
var errMoved = &Error{Check: "list", text: "the list of nodes has changed"}
