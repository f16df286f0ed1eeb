package node

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file limits the failure of a shard to that shard's keys, in Plain mode.
//
// A sharding proxy passes on one shard's LOADING or READONLY, which looks just like the reply of a whole
// server. The two need different treatment. A whole server must be marked as down, so that callers wait
// quietly and the connection is replaced at a modest rate. So before such a reply counts as an outage, the
// transport tries a no-op write on several random keys. If any succeeds, the node stays up. A proxy may route
// by prefix, so some of them begin with a key that was recently locked.

const (
	// shardSamples is the number of random keys. If one of two shards has failed, one check in a million
	// misses the other.
	shardSamples = 20
	// recentKeys is how many of them can begin with a locked key. The rest stay under [schema.Prefix], in case
	// all of those share a hash tag.
	recentKeys = shardSamples / 2
	// shardCheckLasts is how long a working shard is assumed to keep working.
	shardCheckLasts = time.Second
)

// mayComeFromOneShard reports whether outage, which may be nil, is an error reply that a proxy could have
// passed on from one of its shards. A node that is found through Sentinel or a cluster is a single server.
func (n *Node) mayComeFromOneShard(outage *nodeerr.Error) bool {
	if outage == nil || !n.cfg.Plain || access.Indirect(n.addr) {
		return false
	}
	rejectsConnection := outage.Permanent || outage.Code == nodeerr.TooManyClients || outage.Code == nodeerr.Protected
	return nodeerr.IsServerError(outage) && !rejectsConnection
}

// isLimitedToShard reports whether a recent check has shown that other keys work despite outage.
func (t *transport) isLimitedToShard(outage *nodeerr.Error) bool {
	return t.node.mayComeFromOneShard(outage) && clock.Now().Mono() < t.shardWorksUntil
}

// findWorkingShard reports whether the node accepts writes to some keys, although it has rejected a request
// in batch. It takes up to one round trip.
func (t *transport) findWorkingShard(batch []pending) bool {
	// After one full check, the single key in each probe is enough to notice a shard that recovers.
	probeFailed := slices.ContainsFunc(batch, func(p pending) bool { return p.isPing() && p.reply.Err != nil })
	if probeFailed && t.node.mayComeFromOneShard(t.node.Down()) {
		return false
	}

	samples := make([]*redis.Cmd, shardSamples)
	for i := range samples {
		key := randomMissingKey()
		if i < len(t.lockedKeys) {
			key = t.lockedKeys[i] + ":" + key
		}
		samples[i] = t.pipe.Do(t.node.ctx, "set", key, 0, "px", 1, "xx")
	}
	_, _ = t.pipe.Exec(t.node.ctx)

	// SET XX replies nil for a missing key, whereas a failed shard replies with an error.
	wasExecuted := func(sample *redis.Cmd) bool { return sample.Err() == redis.Nil }
	if !slices.ContainsFunc(samples, wasExecuted) {
		return false
	}
	t.wait.answered = true
	t.shardWorksUntil = clock.Now().Mono() + shardCheckLasts
	return true
}

// rememberKey records that the node has granted key, for [transport.findWorkingShard].
func (t *transport) rememberKey(key string) {
	if slices.Contains(t.lockedKeys, key) {
		return
	}
	if len(t.lockedKeys) == recentKeys {
		t.lockedKeys = slices.Delete(t.lockedKeys, 0, 1)
	}
	t.lockedKeys = append(t.lockedKeys, key)
}

// pingRandomShard is like [Ping], whose fixed key could belong to a shard that stays down.
func pingRandomShard() *Request { return pingKey(randomMissingKey()) }

// randomMissingKey returns a key that does not exist.
func randomMissingKey() string { return schema.NoKey + ":" + strconv.FormatUint(rand.Uint64(), 36) }

// trackRejection records whether the node has rejected the owner's grant with an error, so that
// hasNothingToRelease can drop its release. A resent grant does not count, because its first copy may
// have run. A later success, such as a regrant, clears the record.
func (p *pending) trackRejection(node int) {
	switch {
	case p.Op == protocol.Grant && !p.mayHaveRun && nodeerr.IsServerError(p.reply.Err):
		p.owner.updatePlain().rejectedAt.add(node)
	case p.reply.Vote == protocol.Granted && p.owner.plain().rejectedAt.has(node):
		p.owner.updatePlain().rejectedAt.remove(node)
	}
}

// hasNothingToRelease reports whether a release that a working node has rejected can be dropped, because
// the node rejected its grant too, or its key has expired. Otherwise every call on a failed shard would
// add a release to the queue.
func (p *pending) hasNothingToRelease(node int, now clock.Instant) bool {
	return p.owner.plain().rejectedAt.has(node) || p.keysHaveExpired(now)
}
