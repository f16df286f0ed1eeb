package members

import (
	"context"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file verifies that an address routes to a single server rather than to a load balancer.

// The number of connections that one check opens to sample the servers behind an address. If a load
// balancer picks between two servers at random, 8 connections miss the second server with probability
// 1/256, and 3 connections with probability 1/8.
const (
	samples         = 8
	samplesOfMember = 3 // used if the server's configuration lists other nodes
)

// SeveralServers returns an error if the address in options routes to multiple servers, as a load
// balancer does. info must have been read from own. The address has multiple servers if a new
// connection reaches a different server while the given connection still reaches the first one. A
// restart is not mistaken for this, because it changes the server on both connections.
func (g *Group) SeveralServers(ctx context.Context, options *redis.Options, own redis.Cmdable, info Info) *nodeerr.Error {
	if access.Indirect(options.Addr) {
		return nil // An indirect name is supposed to follow the current master.
	}

	count := samples
	if len(info.Conf.all()) > 1 {
		count = samplesOfMember
	}
	found := parallel.Map(slices.Repeat([]*redis.Options{options}, count), func(same *redis.Options) Info {
		client := connection.NewClient(ctx, same, g.cfg.Timeout)
		defer client.Close()
		// On error the info is empty, so it does not count as a different server.
		other, _ := ReadInfo(ctx, client, g.Members.Load().stored, schema.Update{})
		return other
	})

	for _, other := range found {
		if !info.isOtherProcess(other) {
			continue
		}
		if again, err := ReadInfo(ctx, own, g.Members.Load().stored, schema.Update{}); err == nil && !info.isOtherProcess(again) {
			return &nodeerr.Error{Code: nodeerr.WrongServer, Permanent: true, Text: "the address routes to multiple servers, like a load balancer: use a separate address for each node; for a master with replicas, use the address of the master or its Sentinels"}
		}
	}
	return nil
}

// recordAddressCheck calls [view.recordAddressCheck], and takes a step.
func (g *Group) recordAddressCheck(index int, several *nodeerr.Error) (why *nodeerr.Error) {
	g.reconcile(func() { why = g.view.recordAddressCheck(index, several) })
	return why
}

// checkAddress calls [Group.SeveralServers] unless the node's configuration already lists the
// address. A listed address has passed the check before, so most processes do not need to open extra
// connections.
func (g *Group) checkAddress(ctx context.Context, options *redis.Options, own redis.Cmdable, info Info) *nodeerr.Error {
	hasAddr := func(m Member) bool { return m.ID == info.ID && slices.Contains(m.Addrs, connection.Addr(options)) }
	if slices.ContainsFunc(info.Conf.all(), hasAddr) {
		return nil
	}
	return g.SeveralServers(ctx, options, own, info)
}
