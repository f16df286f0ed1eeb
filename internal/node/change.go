package node

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file is for the operator who changes the list of nodes while clients run (R10). From one
// list to the next there is a time in which both count.

// ChangeKey is the key that an operator locks. Its fences are the numbers of lists.
const ChangeKey = Prefix + "change/"

// What a client logs if it was given other nodes than the list has, or a shorter MaxTTL.
const (
	Outdated    = "redlock: the addresses of this client are out of date"
	ShortMaxTTL = "redlock: raise the MaxTTL of this client to that of the nodes"
)

// limitPrefix begins the names of keys that have the limit of a semaphore.
const limitPrefix = Prefix + "slots:"

// Adopt makes list the group's own, if it is newer. Then the group passes it on, as every client
// does.
func (g *Group) Adopt(list *List) {
	g.reconsider(func() { g.proposed = list })
}

// Begin returns the list with which the change from l to nodes begins, or nil if there is nothing
// to change: no node and no setting. present and next are the settings before and after the change.
func (l *List) Begin(number int64, nodes []Member, present, next Settings) *List {
	present.Nodes, next.Nodes = 0, 0
	both := &List{Number: max(number, l.Number+1), Nodes: l.Nodes, Next: nodes, Settings: []Settings{next, next}}
	// A smaller MaxTTL counts when the change ends.
	both.Settings[0].MaxTTL = max(present.MaxTTL, next.MaxTTL)
	if next == present && slices.EqualFunc(l.Nodes, nodes, func(old, new Member) bool { return old.ID == new.ID }) {
		return nil
	}
	both.acceptSettings(append([]Settings{present}, l.Settings...))
	return both
}

// End returns the list that ends the change which this one belongs to: the next nodes count alone.
// All operators make the same one.
func (l *List) End() *List {
	last := &List{Number: l.Number + 1, Nodes: l.Next, Settings: l.Settings[1:2:2]}
	last.acceptSettings(l.Settings)
	return last
}

// acceptSettings notes that clients with these settings follow the list.
func (l *List) acceptSettings(former []Settings) {
	for _, s := range former {
		if !slices.Contains(l.Settings, s) {
			l.Settings = append(l.Settings, s)
		}
	}
}

// CheckAlone returns why a restart may lose the data of the deployment's only node, or nil. That
// must not happen during a change, which no other node remembers.
func (m *Members) CheckAlone(ctx context.Context) error {
	for _, n := range m.Voters {
		if m.halves[0].Len() == 1 && m.halves[1] == 0 {
			if why := CheckPersistence(ctx, n.client); why != nil {
				return fmt.Errorf("%s must not restart until the change is over, or two clients could hold one key: %w", n.addr, why)
			}
		}
	}
	return nil
}

// Confirmed reports whether a majority has the list, by what Check has found.
func (m *Members) Confirmed(all []Health) bool { return m.Rule.Won(m.List.on(all)) }

// on returns the nodes that have the list, by what Check has found.
func (l *List) on(all []Health) (nodes quorum.Set) {
	for _, h := range all {
		if h.Info.Clock > 0 && h.Info.list.same(l) {
			nodes = nodes.With(h.Node.Index)
		}
	}
	return nodes
}

// Prepare looks at a server that is to be a node, and returns it as a member. If it is new, it
// begins to wait, so that it grants locks by the time at which it becomes a node. wait is what is
// left of that. It also gets the present list: without one, it could become a deployment of its own
// if the change does not go on.
//
// A server that is a node already is returned as the list has it. It must not have moved: whoever
// started an empty server at the old address could give that the same id, and one node would vote
// twice.
//
// held are the keys of some locks, which clients must be able to lock there as well.
func (g *Group) Prepare(ctx context.Context, addr string, held []string) (m Member, wait time.Duration, err error) {
	n, list := &Node{addr: addr, cfg: g.cfg, client: Connect(ctx, g.optionsFor(addr), g.cfg.Timeout)}, g.Members.Load().List
	defer n.client.Close()
	info, err := ReadInfo(ctx, n.client, g.Members.Load().stored, Update{})
	if err != nil {
		return m, 0, Explain(err, g.cfg.Timeout)
	}
	if why := cmp.Or(info.cannotVote(), list.otherDeployment(info)); why != nil {
		return m, 0, why
	} else if why := n.SeveralServers(ctx, n.client, info); why != nil {
		return m, 0, why
	}
	if at := slices.IndexFunc(list.Nodes, func(m Member) bool { return m.ID == info.id }); at >= 0 {
		if m = list.Nodes[at]; !slices.Contains(m.Addrs, addr) && !slices.ContainsFunc(m.Addrs, func(known string) bool { return g.leads(ctx, known, info) }) {
			return m, 0, &Error{Check: "list", Permanent: true, text: fmt.Sprintf("has the data of the node at %s: start it empty", m.Addrs[0])}
		}
		return m, 0, nil
	}
	if info.list == nil {
		text, _ := json.Marshal(list) // cannot fail: there are only numbers and strings
		update := Update{Settings: true, From: info.nodes, Nodes: cmp.Or(info.id, rand.Text()) + " " + string(text)}
		if info, err = ReadInfo(ctx, n.client, g.Members.Load().stored, update); err != nil {
			return m, 0, Explain(err, g.cfg.Timeout)
		}
	}
	seen, err := Look(ctx, n.client, held)
	if err != nil {
		return m, 0, Explain(err, g.cfg.Timeout)
	}
	for i, s := range seen {
		if s.Err != nil && Explain(s.Err, 0).Check == "acl" {
			return m, 0, &Error{Check: "acl", Permanent: true, text: fmt.Sprintf("clients lock %q now, and could not do so there: %v", held[i], Explain(s.Err, 0))}
		}
	}
	return Member{ID: info.id, Addrs: []string{n.addr}}, info.RestartWait(), nil
}

// leads reports whether an address leads to the server that has given info.
func (g *Group) leads(ctx context.Context, addr string, info Info) bool {
	client := Connect(ctx, g.optionsFor(addr), g.cfg.Timeout)
	defer client.Close()
	found, err := ReadInfo(ctx, client, g.Members.Load().stored, Update{})
	return err == nil && found.id == info.id && found.Run == info.Run
}

// Held returns the keys of some locks that are held now. It fails if a majority does not let this
// Redis user see all keys: then [Group.Carry] could not end the change.
func (g *Group) Held(ctx context.Context) (keys []string, err error) {
	names, shown := g.Locks(ctx, "")
	m := g.Members.Load()
	found, unknown, err := m.look(ctx, names)
	for i, why := range shown.Errs {
		if why != nil && Explain(why, 0).Check == "acl" { // a node that is busy may show its keys later
			unknown, err = unknown.With(i), fmt.Errorf("%s: %w", m.Nodes[i].addr, why)
		}
	}
	if !m.Rule.Won(^unknown) {
		return nil, err
	}
	for l := range found {
		if len(keys) < lookKeys {
			keys = append(keys, l.key)
		}
	}
	return keys, nil
}

// SpreadIn returns how long it takes until every lease knows the present list: until a majority of
// the old nodes has had it for a restart wait, by their own clocks. They must say so twice: then
// there was a moment at which it was true for all of them.
func (g *Group) SpreadIn(ctx context.Context) (left time.Duration) {
	known := ^quorum.Set(0)
	for range 2 {
		m, all := g.Check(ctx)
		if m.List.Next == nil { // another operator has ended the change
			return 0
		}
		waits := slices.Repeat([]time.Duration{RestartWait(g.maxTTL())}, len(m.Nodes))
		now := quorum.Set(0)
		for _, h := range all {
			if i := h.Node.Index; h.Info.list.same(m.List) {
				waits[i] = max(0, waits[i]-time.UnixMicro(h.Info.Clock).Sub(h.Info.Ready))
				if waits[i] == 0 {
					now = now.With(i)
				}
			}
		}
		old := quorum.Majorities(m.halves[0], 0)
		if known &= now; !old.Won(known) {
			return max(time.Second, quorum.Least(old, waits))
		}
	}
	return 0
}

// lock is a key, and who has it.
type lock struct {
	key   string
	owner protocol.Value
}

// Carry copies to the next nodes what nobody extends: the keys of tickets and of jobs that run
// once, and the limits of semaphores. It returns why the next nodes cannot count alone yet, or "".
//
// Call it after SpreadIn: then the next nodes have all other leases, except those of clients of
// revision b3b8feb, which do not follow the list.
func (g *Group) Carry(ctx context.Context) (why string) {
	m := g.Members.Load()
	if m.List.Next == nil {
		return ""
	}
	keys, shown := g.Locks(ctx, "")
	for _, key := range keys {
		if strings.HasPrefix(key, slotPrefix) {
			keys = append(keys, limitPrefix+key[:strings.LastIndexByte(key, '/')+1])
		}
	}
	old, next := quorum.Majorities(m.halves[0], 0), quorum.Majorities(m.halves[1], 0)
	found, unknown, err := m.look(ctx, keys)
	if !old.Won(shown.Set &^ unknown) {
		why, err = "too few of the old nodes show which keys they have", cmp.Or(err, cmp.Or(shown.Errs...))
		if err != nil {
			why += "; " + err.Error()
		}
		return why
	}
	for l, at := range found {
		follows := strings.HasPrefix(l.key, limitPrefix) || l.owner.Ticket() || l.owner.Over() || l.owner.FollowsList()
		switch {
		case next.Won(at.nodes) || !old.Won(at.nodes|unknown):
		case follows:
			missing := m.halves[1] &^ at.nodes
			missing.Each(func(i int) { m.Nodes[i].client.SetNX(ctx, l.key, string(l.owner), at.left) })
			now, unknown, _ := m.look(ctx, []string{l.key})
			switch {
			case !old.Won(now[l].nodes | unknown): // released meanwhile
				r := KnownOwner(string(l.owner), l.key).Release(at.left, nil)
				r.Sent = clock.Now()
				missing.Each(func(i int) { m.Nodes[i].Send(r) })
			case !next.Won(now[l].nodes): // others who try to get the key have it there for a moment
				why = fmt.Sprintf("%q is held, and too few of the next nodes have its key yet", l.key)
			}
		case l.owner.OwnerID() != "" && at.left <= RestartWait(g.maxTTL()):
			why = fmt.Sprintf("%q is held by a client that does not follow: upgrade it, or stop it", l.key)
		}
	}
	return why
}

// places are the nodes that have a lock, and for how long.
type places struct {
	nodes quorum.Set
	left  time.Duration
}

// look returns which of the keys are locked, and the limits of semaphores among them. unknown are
// the nodes that do not show all of these keys, and err is why one of them does not.
func (m *Members) look(ctx context.Context, keys []string) (found map[lock]places, unknown quorum.Set, err error) {
	found = make(map[lock]places)
	var mu sync.Mutex // guards found
	errs := m.each(func(i int, client *redis.Client) (err error) {
		for part := range slices.Chunk(keys, lookKeys) { // other programs may have long values there
			seen, failed := Look(ctx, client, part)
			if failed != nil {
				return failed
			}
			mu.Lock()
			for at, s := range seen {
				l := lock{part[at], s.Holder}
				if s.Err != nil && Explain(s.Err, 0).Check == "acl" {
					err = fmt.Errorf("this Redis user may not read %q: use one that may read all keys", l.key)
				} else if s.Left > 0 && !s.Holder.Reserved() && (s.Holder.Notifies() || strings.HasPrefix(l.key, limitPrefix)) {
					found[l] = places{nodes: found[l].nodes.With(i), left: max(found[l].left, s.Left)}
				}
			}
			mu.Unlock()
		}
		return err
	})
	for _, n := range m.Voters {
		if why := errs[n.Index]; why != nil {
			unknown, err = unknown.With(n.Index), fmt.Errorf("%s: %w", n.addr, why)
		}
	}
	return found, unknown, err
}
