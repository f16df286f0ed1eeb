package inspect

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file detects an address that distributes keys over several servers. A script sees only one of
// them, so a scan misses locks, and Fenced mode stores keys where other clients do not look. Only the
// operator's commands check this: clients keep locking there, as released ones do.

// routing is what is known about the path from an address to its keys.
type routing int

const (
	direct  routing = iota // there is no sign of a proxy
	proxied                // a proxy interprets the commands, and may route some prefixes elsewhere
	sharded                // keys were seen to reach different servers
)

const (
	shardedText = "the address is a proxy that shards keys"
	proxiedText = "the address is a proxy, which may send some keys to other servers"
)

var (
	errFencedOnShards = &nodeerr.Error{Code: nodeerr.Proxy, Permanent: true,
		Text: shardedText + ", which only Plain mode (--plain) supports; to find Fenced locks, use each shard's own address"}
	errScanOfShards = &nodeerr.Error{Code: nodeerr.Proxy, Permanent: true,
		Text: shardedText + ", so a scan would miss locks: list each shard at its own address, or use redlock status --plain KEY"}
)

// probedStatus is like [Deployment.status], but also determines each node's routing. keys are the keys
// or prefixes that the operator has asked about, if any.
func (d *Deployment) probedStatus(ctx context.Context, m *members.Members, all []members.Health, keys ...string) Status {
	s := d.status(m, all)
	routings := parallel.Map(all, func(h members.Health) routing { return routingOf(ctx, h, keys) })

	for i := range s.Nodes {
		n := &s.Nodes[i]
		n.routing = routings[i]
		// A cluster's server also looks sharded, but its own refusal says how to correct the address.
		if n.routing == sharded && !d.cfg.Plain && n.refusal == "" {
			n.refusal = errFencedOnShards.Text
			n.addWarning(n.refusal)
		}
	}
	return s
}

func (n *Node) addWarning(text string) {
	n.Warning = strings.TrimPrefix(n.Warning+"; "+text, "; ")
}

// routingOf probes a node that has just been checked.
func routingOf(ctx context.Context, h members.Health, keys []string) routing {
	isUnreachable := isUnavailable(h.Err) && !nodeerr.IsServerError(h.Err)
	switch {
	case isUnreachable || access.Indirect(h.Addr):
		return direct
	case isSharded(ctx, h.Node.Client(), keys...):
		return sharded
	case interceptsINFO(ctx, h):
		return proxied
	}
	return direct
}

// shardProbes is the number of random keys that isSharded tries. It misses the second of two equal shards
// once in a million calls.
const shardProbes = 20

// isSharded reports whether keys reach different servers. It stores a marker, and looks for it with
// scripts that are routed by other keys: random ones, and the given ones, which reveal routing by prefix.
// Unlike a comparison of run IDs, this needs only the permissions of Plain mode.
func isSharded(ctx context.Context, client *redis.Client, keys ...string) bool {
	if access.Indirect(client.Options().Addr) {
		return false // Sentinel or the cluster has named the server.
	}

	// If the marker is refused, its shard may be down. The scripts then still get different results.
	marker := schema.NoKey + rand.Text()
	pipe := client.Pipeline()
	pipe.Set(ctx, marker, 1, time.Minute)

	routes := slices.Clone(keys)
	for range shardProbes {
		routes = append(routes, schema.NoKey+rand.Text())
	}
	var probes []redis.Cmder
	for _, route := range slices.Concat([]string{marker}, routes, []string{marker}) {
		probes = append(probes, pipe.Eval(ctx, "return redis.call('GET', KEYS[2])", []string{route, marker}))
	}

	pipe.Del(ctx, marker)
	_, _ = pipe.Exec(ctx) // Each probe has its own error.
	return probesDiffer(probes)
}

// probesDiffer reports whether the result of a probe depended on its route. The first and the last probe
// were routed by the marker itself. If those two differ, the server has changed in between, as in an
// eviction, and the others prove nothing.
func probesDiffer(probes []redis.Cmder) bool {
	first, last := probes[0].Err(), probes[len(probes)-1].Err()
	if !isConclusive(first) || !sameResult(first, last) {
		return false
	}
	return slices.ContainsFunc(probes, func(probe redis.Cmder) bool {
		return isConclusive(probe.Err()) && !sameResult(probe.Err(), first)
	})
}

// isConclusive reports whether a probe was answered, and was not refused for lack of permission.
func isConclusive(err error) bool {
	return err == nil || (nodeerr.IsServerError(err) && nodeerr.Explain(err, 0).Code != nodeerr.Forbidden)
}

// sameResult reports whether two probes both found the marker, both missed it, or both failed.
func sameResult(a, b error) bool {
	return (a == nil) == (b == nil) && errors.Is(a, redis.Nil) == errors.Is(b, redis.Nil)
}

// interceptsINFO reports whether INFO fails for the client although it has worked in a script.
func interceptsINFO(ctx context.Context, h members.Health) bool {
	if !h.Info.HasRunID() {
		return false
	}
	err := h.Node.Client().Info(ctx, "server").Err()
	return nodeerr.IsHangUp(err) || isUnknownCommand(err) || redis.HasErrorPrefix(err, "unsupported command")
}

// IsProxy reports whether the node's address is known to be a proxy.
func (n Node) IsProxy() bool { return n.routing != direct }

// checkRouting reports what a proxy means for the mode in use.
func (found *findings) checkRouting(r routing, plain bool) {
	const risk = "Fenced mode stores locks on a different server than SET NX clients do, so a key can have two holders"
	switch {
	case r == sharded && plain:
		found.add("shards", Note, shardedText, "doctor sees only one shard, and a shard that hangs blocks the locks on all of them", advice.CheckShards)
	case r == sharded:
		found.add("shards", Problem, shardedText, risk, advice.SwitchClients.With("Plain mode, or with servers that have no proxy"))
	case r == proxied && !plain:
		found.add("shards", Warning, proxiedText, "if it does, "+risk, advice.CheckProxy)
	}
}
