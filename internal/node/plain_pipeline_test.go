package node_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// Plain mode sends a script's source only if the server lacks it, or does not accept its hash.
func TestPlainSendsASourceOnlyIfNeeded(t *testing.T) {
	const releases = 20
	for name, c := range map[string]struct {
		reply        string
		sourceHelps  bool
		laterSources int32
	}{
		"flushed":   {"NOSCRIPT No matching script", true, 0},
		"no cache":  {"NOSCRIPT No matching script", false, releases},
		"forbidden": {"NOPERM this user has no permissions to run the 'evalsha' command", false, releases},
	} {
		synctest.Test(t, func(t *testing.T) {
			n := newFarNode(t, usedServer(t), true, time.Second)
			var sources, rejections atomic.Int32
			n.server.Server().SetPreHook(func(peer *server.Peer, cmd string, args ...string) bool {
				isCached := c.sourceHelps && sources.Load() > 0
				if cmd == "EVALSHA" && !isCached {
					rejections.Add(1)
					peer.WriteError(c.reply)
					return true
				}
				if cmd == "EVAL" {
					sources.Add(1)
				}
				return n.server.Answer(peer, cmd, args...)
			})

			releaseKeys := func() {
				var all []node.Answers
				for i := range releases {
					key := fmt.Sprint("k", i)
					stored{"x", time.Minute}.put(n.server, key)
					all = append(all, n.release(node.KnownOwner("x", key)))
				}
				for i, answers := range all {
					if got := <-answers; got.Vote != protocol.Granted || n.server.Exists(fmt.Sprint("k", i)) {
						t.Errorf("%s: release %d got %+v", name, i, got)
					}
				}
			}
			releaseKeys()
			before := sources.Load()
			rejections.Store(0)
			releaseKeys()
			if got := sources.Load() - before; got != c.laterSources || rejections.Load() > 0 {
				t.Errorf("%s: later releases sent %d sources, and %d were rejected", name, got, rejections.Load())
			}
		})
	}
}
