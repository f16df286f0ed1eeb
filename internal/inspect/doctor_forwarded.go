package inspect

import (
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file explains why a server behind a forwarded port, such as a container's, does not rejoin after data loss.
//
// The list keeps no local address for a node that has another, and an empty server is recognized only by a listed
// address. Recognizing it by elimination would let a port that leads to an unrelated Redis supersede a healthy node.

// emptyLocalAddrs returns the given local addresses that lead to an empty server, and are not those of any node.
func emptyLocalAddrs(all []members.Health, endpoints []endpoint) (addrs []string) {
	for _, e := range endpoints {
		isLocal := e.isGiven() && members.IsLocal(e.addr) && !access.Indirect(e.addr)
		isNode := slices.ContainsFunc(all, func(h members.Health) bool { return h.Addr == e.addr })
		if isLocal && !isNode && e.err == nil && e.Conf == nil {
			addrs = append(addrs, e.addr)
		}
	}
	return addrs
}

// checkForwarded reports each node that is out of reach at its stored address, while a local one leads to an empty server.
func checkForwarded(all []members.Health, endpoints []endpoint) (found findings) {
	empty := emptyLocalAddrs(all, endpoints)
	for _, h := range all {
		isGiven := slices.ContainsFunc(endpoints, func(e endpoint) bool { return e.addr == h.Addr && e.isGiven() })
		if len(empty) == 0 || isGiven || members.IsLocal(h.Addr) || !isOutOfReach(h.Err) {
			continue
		}

		text := "this machine cannot reach the node's stored address, but finds an empty server at " + strings.Join(empty, " and at ")
		found.add("answer", Problem, text,
			"an empty server is recognized only at a stored address, so clients that use a forwarded port cannot restore it",
			advice.RestoreFromInside.With(h.Addr))
		found[len(found)-1].Node = h.Addr
	}
	return found
}

// isOutOfReach reports whether err means that no server has responded at all.
func isOutOfReach(err error) bool {
	return slices.Contains([]nodeerr.Code{nodeerr.NoHost, nodeerr.NoConnection, nodeerr.NoAnswer, nodeerr.HungUp}, nodeerr.CodeOf(err))
}
