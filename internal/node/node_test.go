package node_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

const owner = "6d6cc6ac-5e37-4a35-9b9d-b4a4a0e0d4ac"

// open returns a client's nodes for some servers.
func open(t *testing.T, servers []*memory.Node, s node.Settings) *node.Group {
	var to []*redis.Options
	for _, server := range servers {
		to = append(to, &redis.Options{Addr: server.Name, Dialer: server.Connect})
	}
	return openTo(t, s, to...)
}

func openTo(t *testing.T, s node.Settings, to ...*redis.Options) *node.Group {
	g := node.Open(to, node.Config{Timeout: time.Second, Settings: s, Logger: slog.New(slog.DiscardHandler)})
	t.Cleanup(func() { g.Close(context.Background()) })
	return g
}

// initialize returns the errors of Init.
func initialize(t *testing.T, g *node.Group, setup node.Setup) []error {
	_, errs := g.Init(t.Context(), setup)
	return errs
}

// Init lets nodes grant locks at once only if none of them can have forgotten a lock that is held.
func TestInit(t *testing.T) {
	const (
		forgets = "grants locks in 36s, not at once"
		fine    = ""
	)
	settings := func(maxTTL time.Duration, nodes int) node.Settings {
		return node.Settings{MaxTTL: maxTTL, Nodes: nodes}
	}
	three := settings(30*time.Second, 3)
	// used makes nodes of a deployment that has granted locks.
	used := func(t *testing.T, s node.Settings, servers ...*memory.Node) {
		t.Helper()
		for _, err := range initialize(t, open(t, servers, s), node.Setup{}) {
			if err != nil {
				t.Fatal(err)
			}
		}
		for _, server := range servers {
			server.HSet("quorumlock:fences", "1", "1")
		}
	}
	for name, c := range map[string]struct {
		prepare func(t *testing.T, servers []*memory.Node)
		s       node.Settings
		setup   node.Setup
		want    [4]string // by server; of the last one, if the settings are for four
	}{
		"new":                       {nil, three, node.Setup{}, [4]string{}},
		"a name that begins with -": {nil, node.Settings{MaxTTL: 30 * time.Second, Nodes: 3, Deployment: "-a"}, node.Setup{}, [4]string{}},
		"used":                      {func(t *testing.T, s []*memory.Node) { used(t, three, s[:3]...) }, three, node.Setup{}, [4]string{}},
		"a client has begun the wait": {func(t *testing.T, s []*memory.Node) {
			if _, err := node.ReadInfo(t.Context(), open(t, s[:1], three).Members.Load().Nodes[0].Client(), three, node.Update{Settings: true}); err != nil {
				t.Fatal(err)
			}
		}, three, node.Setup{}, [4]string{}},
		"one is down": {func(_ *testing.T, s []*memory.Node) { s[1].SetFault(memory.Cut) }, three, node.Setup{}, [4]string{fine, "refused"}},
		"one has forgotten": {func(t *testing.T, s []*memory.Node) { used(t, three, s[:3]...); s[2].Restart(true) }, three, node.Setup{},
			[4]string{fine, fine, forgets}},
		"one has a lock": {func(_ *testing.T, s []*memory.Node) { s[0].Set("k", owner); s[0].SetTTL("k", time.Second) }, three, node.Setup{},
			[4]string{forgets, forgets, forgets}},
		"one has a lock of redsync": {func(_ *testing.T, s []*memory.Node) {
			s[0].Set("k", "uNIBu/aTRfSFNOpvLBBx9Q==")
			s[0].SetTTL("k", time.Second)
		}, three,
			node.Setup{}, [4]string{forgets, forgets, forgets}},
		"a shorter MaxTTL": {func(t *testing.T, s []*memory.Node) { used(t, three, s[:3]...) }, settings(time.Second, 3), node.Setup{},
			[4]string{"set up for MaxTTL 30s, and this client has 1s", "MaxTTL", "MaxTTL"}},
		"not durable": {nil, three, node.Setup{Durable: true}, [4]string{"set appendfsync always", "appendfsync", "appendfsync"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := make([]*memory.Node, 4)
				for i := range servers {
					servers[i] = memory.New(string(rune('a'+i)) + ":6379")
					t.Cleanup(servers[i].Close)
					servers[i].Server().SetPreHook(func(p *server.Peer, cmd string, args ...string) bool {
						if cmd == "CONFIG" {
							p.WriteStrings([]string{"appendonly", "yes", "appendfsync", "everysec", "no-appendfsync-on-rewrite", "no"})
							return true
						}
						return servers[i].Answer(p, cmd, args...)
					})
				}
				if c.prepare != nil {
					c.prepare(t, servers)
				}
				nodes := open(t, servers[:c.s.Nodes], c.s)
				errs := initialize(t, nodes, c.setup)
				for i, err := range errs {
					got := ""
					if err != nil {
						got = err.Error()
					}
					if !strings.Contains(got, c.want[i]) || c.want[i] == "" && got != "" {
						t.Errorf("node %d: got %q want %q", i+1, got, c.want[i])
					}
				}
				if c.want != [4]string{} {
					return
				}
				_, all := nodes.Check(t.Context())
				for i, h := range all {
					if h.Err != nil {
						t.Errorf("node %d after Init: %v", i+1, h.Err)
					}
				}
			})
		})
	}
}

// A durable node grants locks at once after a restart, unless a client has seen it without its
// append-only file, before the restart or after it.
func TestDurable(t *testing.T) {
	off := map[string]string{"aof_enabled": "0"}
	for name, c := range map[string]struct {
		before, after map[string]string
		grants        bool
	}{
		"on":                 {grants: true},
		"off until then":     {before: off},
		"off since then":     {after: off},
		"a promoted replica": {after: map[string]string{"master_replid2": "1111"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := memory.New("a:6379")
				t.Cleanup(n.Close)
				n.Server().SetPreHook(func(p *server.Peer, cmd string, args ...string) bool {
					if cmd == "CONFIG" {
						p.WriteStrings([]string{"appendonly", "yes", "appendfsync", "always", "no-appendfsync-on-rewrite", "no"})
						return true
					}
					return n.Answer(p, cmd, args...)
				})
				nodes, durable := open(t, []*memory.Node{n}, single), node.Setup{Durable: true}
				n.SetInfo(map[string]string{"aof_rewrite_in_progress": "1"}) // it was switched on just now
				if err := initialize(t, nodes, durable)[0]; err == nil {
					t.Error("got a durable node whose append-only file is not complete")
				}
				n.SetInfo(nil)
				if err := initialize(t, nodes, durable)[0]; err != nil {
					t.Fatal(err)
				}
				n.SetInfo(c.before)
				if err := check(t, n).Err; err != nil {
					t.Errorf("got %v before the restart", err)
				}
				n.Restart(false)
				n.SetInfo(c.after)
				if err := check(t, n).Err; (err == nil) != c.grants {
					t.Errorf("got %v after the restart, want locks: %t", err, c.grants)
				}
			})
		})
	}
}

// answers gets the replies of one node.
type answers chan protocol.Reply

func (a answers) Answer(_ int, _ *node.Request, reply protocol.Reply) { a <- reply }

// ask sends a request to a node, and returns the reply.
func ask(t *testing.T, n *node.Node, r *node.Request) protocol.Reply {
	t.Helper()
	to := make(answers, 1)
	r.Round, r.List, r.To, r.Sent = 1, cmp.Or(r.List, 1), to, clock.Now()
	n.Send(r)
	return <-to
}

// A node serves grants and extends for its own list of nodes only, and releases for any (R10).
func TestRequestsForAnotherList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, _ := oneNode(t, nil)
		n, owner := open(t, []*memory.Node{server}, single).Members.Load().Nodes[0], node.NewOwner("owner", "key")
		ask(t, n, owner.Grant(10*time.Second, 1, node.GrantOptions{}))
		for _, c := range []struct {
			request func() *node.Request
			want    protocol.Vote
		}{
			{func() *node.Request { return owner.Grant(10*time.Second, 1, node.GrantOptions{}) }, protocol.Unknown},
			{func() *node.Request { return owner.Extend(10 * time.Second) }, protocol.Unknown},
			{func() *node.Request { return owner.Release(10*time.Second, node.ReleaseOptions{}) }, protocol.Granted},
		} {
			r := c.request()
			r.List = 2
			if got := ask(t, n, r); got.Vote != c.want {
				t.Errorf("%v: got %+v, want vote %d", r.Op, got, c.want)
			}
		}
	})
}

// A counter from before a loss of data does not count: the node may have given larger fences since
// (R5). An old snapshot has brought it back.
func TestCounterOfASnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, _ := oneNode(t, nil)
		time.Sleep(time.Hour)
		server.Restart(false)
		n := open(t, []*memory.Node{server}, single).Members.Load().Nodes[0]
		ask(t, n, node.Read("key")) // begins the wait
		time.Sleep(time.Minute)
		reply := ask(t, n, node.NewOwner("owner", "key").Grant(time.Second, 1, node.GrantOptions{}))
		if least := uint64(time.Now().Add(-time.Second).UnixMicro() / 64); reply.Vote != protocol.Granted || reply.Fence < least {
			t.Errorf("got %+v, want a fence of at least %d", reply, least)
		}
	})
}

// A node does not take a fence that is far ahead of its clock, unless the client says that too few
// nodes can do with less: its counters would be ahead for as long (R5).
func TestFarAheadWriteBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, _ := oneNode(t, nil)
		n, owner := open(t, []*memory.Node{server}, single).Members.Load().Nodes[0], node.NewOwner("owner", "key")
		fence := ask(t, n, owner.Grant(10*time.Second, 1, node.GrantOptions{})).Fence
		for _, c := range []struct {
			ahead    time.Duration
			farAhead bool
			want     protocol.Vote
		}{
			{50 * time.Second, false, protocol.Granted},
			{2 * time.Minute, false, protocol.Refused},
			{2 * time.Minute, true, protocol.Granted},
		} {
			if got := ask(t, n, owner.WriteBack(fence+uint64(c.ahead/protocol.FenceTick), c.farAhead)); got.Vote != c.want {
				t.Errorf("%v ahead, farAhead %t: got %+v, want vote %d", c.ahead, c.farAhead, got, c.want)
			}
		}
	})
}

// What holders need goes before what newcomers ask: an extend is in the next exchange, however many
// grants wait for one.
func TestHoldersBeforeNewcomers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, _ := oneNode(t, nil)
		n := open(t, []*memory.Node{server}, single).Members.Load().Nodes[0]
		ask(t, n, node.NewOwner("owner", "key").Grant(10*time.Second, 1, node.GrantOptions{}))
		server.Slow(10*time.Millisecond, 0)
		grants := make(answers, 2000)
		for i := range cap(grants) {
			r := node.NewOwner("owner", fmt.Sprint(i)).Grant(time.Second, 1, node.GrantOptions{})
			r.Round, r.List, r.To, r.Sent = 1, 1, grants, clock.Now()
			n.Send(r)
		}
		time.Sleep(time.Millisecond) // the first of them are under way
		began := time.Now()
		if reply := ask(t, n, node.NewOwner("owner", "key").Extend(10*time.Second)); reply.Vote != protocol.Granted {
			t.Errorf("got %+v, want the key extended", reply)
		}
		if took := time.Since(began); took > 2*20*time.Millisecond {
			t.Errorf("got the reply after %v, want it after the exchange under way and the next one", took)
		}
	})
}

// A server with too many clients closes a connection for TLS without a word. The error says what
// that may mean.
func TestMaxClientsWithTLS(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			conn.Close()
		}
	}()
	client := node.Connect(t.Context(), &redis.Options{Addr: listener.Addr().String(), TLSConfig: &tls.Config{}}, time.Minute)
	defer client.Close()
	if err := client.Ping(t.Context()).Err(); err == nil || !strings.Contains(err.Error(), "maxclients") {
		t.Errorf("got %v", err)
	}
}

// pausedConn is the connection of a process that was paused while an answer came: the deadline for
// the first read has passed.
type pausedConn struct {
	net.Conn
	paused bool
}

func (c *pausedConn) Read(p []byte) (int, error) {
	if c.paused {
		c.paused = false
		return 0, os.ErrDeadlineExceeded
	}
	return c.Conn.Read(p)
}

// An answer that has come counts, also when this process was paused or too busy to read it in time.
func TestLateRead(t *testing.T) {
	client := node.Connect(t.Context(), &redis.Options{Dialer: func(context.Context, string, string) (net.Conn, error) {
		own, server := net.Pipe()
		go func() {
			command := make([]byte, 1000)
			for {
				n, err := server.Read(command)
				reply := "-ERR unknown command\r\n" // to HELLO
				if err != nil {
					return
				} else if bytes.Contains(command[:n], []byte("ping")) {
					reply = "+PONG\r\n"
				}
				_, _ = server.Write([]byte(reply))
			}
		}()
		return &pausedConn{own, true}, nil
	}}, time.Minute)
	defer client.Close()
	if got, err := client.Ping(t.Context()).Result(); got != "PONG" {
		t.Errorf("got %q, %v", got, err)
	}
}

// A process leaves a key's queue after the grants that it has sent before, which put it there.
func TestLeaveAfterGrants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := memory.New("a:6379")
		t.Cleanup(server.Close)
		g := open(t, []*memory.Node{server}, node.Settings{MaxTTL: 30 * time.Second, Nodes: 1})
		initialize(t, g, node.Setup{})
		m := g.Members.Load()
		_ = server.Set("k", owner)
		server.SetTTL("k", time.Minute)
		server.Slow(10*time.Millisecond, 0)
		m.Nodes[0].Send(node.Ping()) // the next two wait for one exchange
		time.Sleep(time.Millisecond)
		grant := node.NewOwner("waiter", "k").Grant(time.Second, 1, node.GrantOptions{Place: &node.Place{Since: 1}})
		replies := make(answers, 1)
		grant.Round, grant.Sent, grant.List, grant.To = 1, clock.Now(), m.Number, replies
		m.Nodes[0].Send(grant)
		m.Nodes[0].Send(m.Leave("k", ""))
		if reply := <-replies; reply.Vote != protocol.Refused {
			t.Fatalf("got %+v", reply)
		}
		if server.Exists("quorumlock:queue:k") {
			t.Error("the process is still in the queue")
		}
	})
}
