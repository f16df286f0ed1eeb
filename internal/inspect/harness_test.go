package inspect

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
	"github.com/quorumlock/quorumlock/redlock"
)

func TestMain(m *testing.M) { inherited.Reset(); m.Run() }

// groups adds an operator to [testutil.Groups]. Tests of how the library itself handles replicas
// belong in package redlock.
type groups struct{ *testutil.Groups }

// layout is a [testutil.Layout] whose tests have an operator.
type layout struct {
	addrs             []string
	replicas, setting int
}

func (l layout) servers() testutil.Layout {
	return testutil.Layout{Addrs: l.addrs, Replicas: l.replicas, Setting: l.setting}
}

func (l layout) run(t *testing.T, test func(g *groups)) {
	l.servers().Run(t, func(g *testutil.Groups) { test(&groups{g}) })
}

func (l layout) runWithAnyInfo(t *testing.T, test func(g *groups)) {
	l.servers().RunWithAnyInfo(t, func(g *testutil.Groups) { test(&groups{g}) })
}

func (g *groups) options(pinned *memory.Node) []*redis.Options { return g.Options(pinned) }

func (g *groups) operator() *Deployment {
	dial := func() (*redlock.Locker, error) { return g.Follower(), nil }
	d := To(g.options(nil), redlock.Config{MaxTTL: testutil.GroupTTL, Replicas: redlock.IgnoreReplicas}, dial)
	g.Cleanup(d.Close)
	return d
}

// set runs redlock nodes set --replicas, and interrupts it after a minute.
func (g *groups) set(replicas int, to ...string) error {
	ctx, cancel := context.WithTimeout(g.Context(), time.Minute)
	defer cancel()
	return g.operator().Change(ctx, to, schema.Settings{Replicas: replicas}, func(s Step) { g.Log(s.Text) })
}

// watched calls before with the data that is about to be written.
type watched struct {
	net.Conn
	before func([]byte)
}

func (w watched) Write(p []byte) (int, error) {
	w.before(p)
	return w.Conn.Write(p)
}

// scriptsIn returns the number of script calls and of connections that a node receives within d.
func scriptsIn(n *memory.Node, d time.Duration) (scripts int64, connections int) {
	var count atomic.Int64
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if cmd == "EVAL" || cmd == "EVALSHA" {
			count.Add(1)
		}
		return n.Answer(c, cmd, args...)
	})
	before := n.TotalConnectionCount()
	time.Sleep(d)
	return count.Load(), n.TotalConnectionCount() - before
}
