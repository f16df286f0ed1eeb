package inspect

import (
	"context"
	"slices"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/sentinel"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file finds out where each given or stored address leads. It writes nothing, because a server at such an
// address may be in use by another deployment.

// endpoint is an address, and the server that was found there.
type endpoint struct {
	addr    string
	options *redis.Options // nil unless the address was given

	err error // why the server could not be read
	members.Identity
	info sentinel.Info // empty if the server denies INFO

	aliases []string // the server's other addresses; set only in [twins]
}

func (e endpoint) isGiven() bool { return e.options != nil }

// readAddresses reads the given addresses, and then every address in the lists that the nodes store. Plain mode
// has no such lists, so it reads nothing.
func (d *Deployment) readAddresses(ctx context.Context) (all []endpoint) {
	if d.cfg.Plain {
		return nil
	}

	var unread []endpoint
	for _, o := range d.options {
		unread = append(unread, endpoint{addr: connection.Addr(o), options: o})
	}
	for len(unread) > 0 {
		all = append(all, d.readEndpoints(ctx, unread)...)
		unread = unreadAddresses(all)
	}
	return all
}

// readEndpoints returns what the addresses of the endpoints lead to now.
func (d *Deployment) readEndpoints(ctx context.Context, all []endpoint) []endpoint {
	return parallel.Map(all, func(e endpoint) endpoint {
		client := d.connect(ctx, e)
		defer client.Close()

		identity, err := members.ReadIdentity(ctx, client)
		if err != nil {
			return endpoint{addr: e.addr, options: e.options, err: nodeerr.Explain(err, d.cfg.Timeout)}
		}
		return endpoint{addr: e.addr, options: e.options, Identity: identity, info: sentinel.ParseInfo(client.Info(ctx).Val())}
	})
}

// connect returns a client that, unlike a node's, never falls back to another address.
func (d *Deployment) connect(ctx context.Context, e endpoint) *redis.Client {
	if e.isGiven() {
		return connection.NewClient(ctx, e.options, d.cfg.Timeout)
	}
	return d.group.Connect(ctx, e.addr)
}

// unreadAddresses returns the stored addresses that are not among those read. It ignores the list on a server
// that is no node, because a stored address may have passed to an unrelated deployment.
func unreadAddresses(read []endpoint) (unread []endpoint) {
	var listed []members.Member
	for _, e := range read {
		if e.isGiven() || has(listed, e.ID) {
			listed = append(listed, membersOf(e.Conf)...)
		}
	}

	for _, member := range listed {
		for _, addr := range member.Addrs {
			isKnown := slices.ContainsFunc(slices.Concat(read, unread), func(e endpoint) bool { return e.addr == addr })
			if !isKnown && !access.Indirect(addr) { // An indirect name cannot be resolved unless it was given.
				unread = append(unread, endpoint{addr: addr})
			}
		}
	}
	slices.SortFunc(unread, func(a, b endpoint) int { return strings.Compare(a.addr, b.addr) })
	return unread
}

// membersOf returns the members of both halves of conf, which may be nil.
func membersOf(conf *members.Configuration) []members.Member {
	if conf == nil {
		return nil
	}
	return slices.Concat(conf.Nodes, conf.Next)
}

// storedAddrsOf returns the addresses that the nodes store for a voter, sorted. all is the result of a check.
// The nodes' lists can differ, because clients add their addresses to one node at a time.
func storedAddrsOf(voter members.Health, m *members.Members, all []members.Health) (addrs []string) {
	listed := membersOf(m.Conf)
	for _, h := range all {
		if h.Info.Conf.Same(m.Conf) {
			listed = append(listed, membersOf(h.Info.Conf)...)
		}
	}

	for _, member := range listed {
		if member.ID == m.ID(voter.Node.Index) {
			addrs = append(addrs, member.Addrs...)
		}
	}
	slices.Sort(addrs)
	return slices.Compact(addrs)
}
