package members

import (
	"context"
	"sync/atomic"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/redis/go-redis/v9"
)

// peer connects one node to its [Group]: it passes on what the node's request queue observes, and
// tells the queue what the node has to store. It implements [node.Peer].
type peer struct {
	group      *Group
	node       *node.Node
	index      int
	addr       string
	addrOffset atomic.Int64 // how many of its addresses have led to a wrong server: see [peer.NextAddress]

	// Only the goroutine of the node's request queue uses these fields.
	refreshedFor string        // the last run id that has led to [Group.refreshOthers]
	explainedBy  clock.Instant // when the pause was noticed that explains the last clock step
}

// newPeer opens the node that o leads to. It does not connect yet.
func (g *Group) newPeer(index int, o *redis.Options) *peer {
	p := &peer{group: g, index: index, addr: node.Addr(o)}
	own := *o
	own.Dialer = p.dialer(o)
	p.node = node.New(index, &own, node.Config{
		Timeout:    g.cfg.Timeout,
		MaxWait:    g.cfg.MaxWait,
		Plain:      g.cfg.Plain,
		Logger:     g.cfg.Logger,
		Process:    g.cfg.Process,
		Name:       g.cfg.Name,
		Listener:   g.cfg.Listener,
		Background: &g.background,
	}, p)
	return p
}

// InfoArgs returns what the next request for the node's info has to store there. If an update is
// pending, InfoArgs runs the decision again, because the replies that justified the update may have
// become stale. The other nodes may have a newer configuration by now, and an empty node must not
// get the older configuration.
func (p *peer) InfoArgs() (node.Settings, node.Update) {
	if p.node.VotingStatus().Update != (node.Update{}) {
		p.group.reconcile(func() {})
	}
	return p.group.Members.Load().storedOn(p.index), p.node.VotingStatus().Update
}

func (p *peer) ReceiveInfo(info node.Info, sent clock.Instant) { p.group.setInfo(p, parse(info), sent) }

func (p *peer) InfoUnchanged(sent clock.Instant) {
	g := p.group
	g.mu.Lock()
	defer g.mu.Unlock()
	if o := &g.observed[p.index]; g.hasPeer(p) && sent.Mono() > o.askedAt.Mono() {
		o.askedAt, g.answeredAt = sent, sent
	}
}

func (p *peer) RecordFailure() { p.group.recordFailure(p.index) }

// VerifyServer checks two things that the info alone does not show: whether the durable mark of a
// node that has just started is void (see [unsaved]), and whether the address leads to a single
// server.
func (p *peer) VerifyServer(ctx context.Context, connection redis.Cmdable, info node.Info) {
	g := p.group
	skipsRestartWait := info.Durable && info.Uptime < node.RestartWait(info.Settings.MaxTTL)
	if skipsRestartWait && info.Run != p.refreshedFor {
		g.refreshOthers()
		p.refreshedFor = info.Run
	}
	g.mu.Lock()
	single := g.observed[p.index].isSingleServer()
	g.mu.Unlock()
	if !single {
		g.recordAddressCheck(p.index, g.checkAddress(ctx, p.node.Client().Options(), connection, parse(info)))
	}
}

// AwaitVotingStatus waits until it is known which nodes may vote, and reports whether this node
// must store something first. Only the first grants of a locker wait here. They lose no time,
// because they need replies from the same nodes anyway.
func (p *peer) AwaitVotingStatus() (toStore bool) {
	g := p.group
	if p.node.VotingStatus().Excluded == node.ErrMoved { // The node is no member any more.
		return false
	}
	g.await(g.cfg.Timeout, func() bool { return g.votingKnown })
	status := p.node.VotingStatus()
	u := status.Update
	lacksConf := u.Nodes != "" && status.ConfNumber == 0
	mustStore := u.Settings || u.Unsaved != "" || lacksConf
	return mustStore && !status.IsWrongServer()
}
