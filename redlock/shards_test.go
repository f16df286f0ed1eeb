package redlock_test

import (
	"fmt"
	"hash/crc32"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

const (
	shardLoading  = "LOADING Redis is loading the dataset in memory"
	shardReadOnly = "READONLY You can't write against a read only replica."
	shardRefuses  = "ERR Connection refused"
)

// twoShards makes a server answer like a proxy with two shards, either of which can fail.
type twoShards struct {
	failed   [2]atomic.Bool
	commands atomic.Int64
}

// splitIntoShards returns the shards of n. A failed one answers with the error reply.
func splitIntoShards(n *memory.Node, reply string) *twoShards {
	s := &twoShards{}
	keyPosition := map[string]int{"SET": 0, "EVAL": 2, "EVALSHA": 2}
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if at, hasKey := keyPosition[cmd]; hasKey && at < len(args) {
			s.commands.Add(1)
			if s.failed[shardOfKey(args[at])].Load() {
				c.WriteError(reply)
				return true
			}
		}
		return n.Answer(c, cmd, args...)
	})
	return s
}

func shardOfKey(key string) int { return int(crc32.ChecksumIEEE([]byte(key)) % 2) }

// keyOnShard returns a key that begins with name and belongs to the shard.
func keyOnShard(shard int, name any) string {
	for i := 0; ; i++ {
		if key := fmt.Sprint(name, "/", i); shardOfKey(key) == shard {
			return key
		}
	}
}

// withShardFailures runs test for each kind of failure on each shard, one of which has the probe's key.
func withShardFailures(t *testing.T, test func(t *testing.T, reply string, bad, good int)) {
	for _, reply := range []string{shardLoading, shardReadOnly, shardRefuses} {
		for bad := range 2 {
			t.Run(fmt.Sprintf("%.8s on shard %d", reply, bad), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { test(t, reply, bad, 1-bad) })
			})
		}
	}
}

func TestFailedShardAffectsOnlyItsOwnKeys(t *testing.T) {
	withShardFailures(t, func(t *testing.T, reply string, bad, good int) {
		site := newRemoteSite(t, 1)
		shards := splitIntoShards(site.servers[0], reply)
		l, _ := site.process(redlock.Config{Mode: redlock.Plain}, 10*time.Millisecond)
		kept := mustLock(t, l, keyOnShard(good, "held"))
		mustLock(t, l, keyOnShard(bad, "held"))

		shards.failed[bad].Store(true)
		for i := range 60 {
			var calls sync.WaitGroup
			calls.Go(func() {
				if _, err := l.TryLock(t.Context(), keyOnShard(bad, i)); err == nil || !strings.Contains(err.Error(), reply) {
					t.Errorf("on the failed shard, got %v", err)
				}
			})
			time.Sleep(time.Duration(i%15) * time.Millisecond)
			lease, err := l.TryLock(t.Context(), keyOnShard(good, i))
			testutil.Must(t, err)
			mustUnlock(t, lease)
			calls.Wait()
			time.Sleep(200 * time.Millisecond)
		}
		mustUnlock(t, kept)
	})
}

// A node that was down comes back with its first working shard, even if it has undeliverable releases.
func TestFailedShardLeavesOtherKeysUsable(t *testing.T) {
	withShardFailures(t, func(t *testing.T, reply string, bad, good int) {
		site := newRemoteSite(t, 1)
		shards := splitIntoShards(site.servers[0], reply)
		l, paths := site.process(redlock.Config{Mode: redlock.Plain}, time.Millisecond)
		lease := mustLock(t, l.WithExpiry(time.Hour), keyOnShard(bad, "k"))

		shards.failed[bad].Store(true)
		shards.failed[good].Store(true)
		paths[0].Begin(memory.Hang)
		_ = lease.Unlock(t.Context())
		paths[0].Heal()
		time.Sleep(5 * time.Second)

		shards.failed[good].Store(false)
		mustLock(t, l.WithMaxWait(20*time.Second), keyOnShard(good, "k"))

		// The release is retried for as long as its key lasts.
		time.Sleep(2 * time.Minute)
		shards.failed[bad].Store(false)
		time.Sleep(time.Second)
		if site.servers[0].Exists(lease.Key()) {
			t.Error("the key is still locked after its shard has recovered")
		}
	})
}

// Calls on a failed shard leave no releases to retry, whether or not the other nodes grant their locks.
func TestFailedShardDoesNotFillTheQueue(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		withShardFailures(t, func(t *testing.T, reply string, bad, _ int) {
			site := newRemoteSite(t, nodes)
			shards := splitIntoShards(site.servers[0], reply)
			l, _ := site.process(redlock.Config{Mode: redlock.Plain}, 0)
			held := mustLock(t, l, keyOnShard(bad, "held"))
			time.Sleep(time.Second)

			shards.failed[bad].Store(true)
			_ = held.Unlock(t.Context())
			const calls = 100
			for i := range calls {
				lease, _ := l.TryLock(t.Context(), keyOnShard(bad, i))
				_ = lease.Unlock(t.Context())
				time.Sleep(time.Millisecond)
			}
			shards.commands.Store(0)
			time.Sleep(time.Second)
			if sent := shards.commands.Load(); sent >= calls {
				t.Errorf("%d commands were sent in the second after %d calls", sent, calls)
			}

			time.Sleep(2 * redlock.DefaultTTL)
			shards.commands.Store(0)
			time.Sleep(time.Minute)
			if sent := shards.commands.Load(); sent > 0 {
				t.Errorf("%d commands were sent after every key had expired", sent)
			}
		})
	}
}

// A server that rejects every key is down: it is logged, and gets probes instead of the callers' requests.
func TestFailedServerIsNotTakenForAShard(t *testing.T) {
	for _, reply := range []string{shardLoading, shardReadOnly} {
		subtestInFakeTime(t, func(t *testing.T) {
			var log logBook
			site := newRemoteSite(t, 1)
			shards := splitIntoShards(site.servers[0], reply)
			to, paths := site.options(time.Millisecond)
			l := testutil.Locker(t, redlock.Config{Mode: redlock.Plain, Logger: log.logger()}, to...)
			mustUnlock(t, mustLock(t, l, "k"))

			shards.failed[0].Store(true)
			shards.failed[1].Store(true)
			overlappingCalls(l, 100, 1000, 0)
			commands, dials := shards.commands.Load(), paths[0].Dials()
			if commands > 100 || dials > 35 || strings.Count(log.String(), "node is down") != 1 {
				t.Errorf("1,000 calls in 10 s caused %d commands, %d dials and the log %q", commands, dials, log.String())
			}

			shards.failed[0].Store(false)
			shards.failed[1].Store(false)
			mustLock(t, l.WithMaxWait(time.Second), "k")
		})
	}
}

// Releases do not pile up for a silent node that was never sent their grants.
func TestSilentNodeCollectsNoReleases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		site := newRemoteSite(t, 3)
		shards := splitIntoShards(site.servers[0], "")
		l, _ := site.process(redlock.Config{Mode: redlock.Plain}, time.Millisecond)
		mustUnlock(t, mustLock(t, l, "connect"))

		site.servers[0].SetFault(memory.BlackHole)
		const leases = 100
		for range leases {
			lease := mustLock(t, l, "k")
			time.Sleep(1500 * time.Millisecond)
			mustUnlock(t, lease)
		}
		time.Sleep(2 * time.Minute)

		shards.commands.Store(0)
		site.servers[0].SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		if sent := shards.commands.Load(); sent == 0 || sent > leases/5 {
			t.Errorf("the node was sent %d commands when it returned, two minutes after the last of %d leases", sent, leases)
		}
	})
}
