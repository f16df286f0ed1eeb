package node

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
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

// Connect returns a client for a server that need not be a node. It is reached as the nodes are.
func (g *Group) Connect(ctx context.Context, addr string) *redis.Client {
	return Connect(ctx, g.optionsFor(addr), g.cfg.Timeout)
}

// Examine returns a server as a member, or why it cannot be a node. It changes nothing: a new
// server has no id yet.
//
// A server that is a node already is returned as the list has it. It must not have moved: whoever
// started an empty server at the old address could give that the same id, and one node would vote
// twice.
func (g *Group) Examine(ctx context.Context, addr string) (Member, error) {
	m := g.Members.Load()
	n := &Node{addr: addr, cfg: g.cfg, client: g.Connect(ctx, addr)}
	defer n.client.Close()
	info, err := ReadInfo(ctx, n.client, m.stored, Update{})
	if err != nil {
		return Member{}, Explain(err, g.cfg.Timeout)
	}
	if why := cmp.Or(info.cannotVote(), m.List.otherDeployment(info)); why != nil {
		return Member{}, why
	}
	if why := n.SeveralServers(ctx, n.client, info); why != nil {
		return Member{}, why
	}
	present := m.List.Remaining()
	if at := slices.IndexFunc(present, func(known Member) bool { return known.ID == info.id }); at >= 0 {
		known := present[at]
		if !slices.Contains(known.Addrs, addr) && !slices.ContainsFunc(known.Addrs, func(old string) bool { return g.leads(ctx, old, info) }) {
			return Member{}, &Error{Check: "list", Permanent: true, text: fmt.Sprintf("has the data of the node at %s: start it empty", known.Addrs[0])}
		}
		return known, nil
	}
	// While both lists count, those of the nodes whose clocks are far ahead would grant no locks.
	if off := (time.Until(time.UnixMicro(info.Clock)) - g.clocksAhead()).Abs(); off > MaxAhead {
		return Member{}, &Error{Check: "clock", text: fmt.Sprintf("its clock is %v off the present nodes': set the clocks first", off.Round(time.Second))}
	}
	return Member{ID: info.id, Addrs: []string{addr}}, nil
}

// clocksAhead returns how far the median of the nodes' clocks is ahead of this machine's.
func (g *Group) clocksAhead() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	var all []time.Duration
	for _, v := range g.views {
		if v.info.Clock > 0 && v.memberID != "" {
			all = append(all, time.Until(time.UnixMicro(v.info.Clock))+clock.Now().Sub(v.at))
		}
	}
	if all == nil {
		return 0
	}
	slices.Sort(all)
	return all[(len(all)-1)/2]
}

// Prepare returns a server that [Group.Examine] accepts as a member. If it is new, it begins to
// wait, so that it grants locks by the time at which it becomes a node. wait is what is left of
// that. It also gets the present list: without one, it could become a deployment of its own if the
// change does not go on.
func (g *Group) Prepare(ctx context.Context, addr string) (_ Member, wait time.Duration, _ error) {
	m := g.Members.Load()
	client := g.Connect(ctx, addr)
	defer client.Close()
	info, err := ReadInfo(ctx, client, m.stored, Update{})
	if at := slices.IndexFunc(m.List.Nodes, func(known Member) bool { return known.ID == info.id }); at >= 0 {
		return m.List.Nodes[at], 0, nil
	}
	if err == nil && info.list == nil {
		text, _ := json.Marshal(m.List) // cannot fail: there are only numbers and strings
		update := Update{Settings: true, From: info.nodes, Nodes: cmp.Or(info.id, rand.Text()) + " " + string(text)}
		info, err = ReadInfo(ctx, client, m.stored, update)
	}
	if err != nil {
		return Member{}, 0, Explain(err, g.cfg.Timeout)
	}
	return Member{ID: info.id, Addrs: []string{addr}}, info.RestartWait(), nil
}

// leads reports whether an address leads to the server that has given info.
func (g *Group) leads(ctx context.Context, addr string, info Info) bool {
	client := g.Connect(ctx, addr)
	defer client.Close()
	found, err := ReadInfo(ctx, client, g.Members.Load().stored, Update{})
	return err == nil && found.id == info.id && found.Run == info.Run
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
		old := m.Present()
		if known &= now; !old.Won(known) {
			return max(time.Second, quorum.Least(old, waits))
		}
	}
	return 0
}
