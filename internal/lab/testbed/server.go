package testbed

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/redis/go-redis/v9"
)

// Server is one redis-server of a layout with replicas: a master, a replica or a Sentinel.
type Server struct {
	node       *Node
	isSentinel bool
	port, bus  int      // the ports that it announces, which are its proxies' if it has any
	machine    string   // the loopback address from which it opens connections, if it has proxies
	network    *network // nil if no fault isolates a master

	away atomic.Bool // it is dead, paused or isolated, so its view of the others is ignored
}

// Servers returns the masters and the replicas of a layout with replicas.
func (b *Bed) Servers() []*Server {
	return slices.DeleteFunc(slices.Clone(b.servers), func(s *Server) bool { return s.isSentinel })
}

// Sentinels returns the Sentinels, if the layout is Sentinel.
func (b *Bed) Sentinels() []*Server {
	return slices.DeleteFunc(slices.Clone(b.servers), func(s *Server) bool { return !s.isSentinel })
}

// Addr returns the address at which clients and other servers reach the server.
func (s *Server) Addr() string { return localAddr(s.port) }

// Command sends one command to the server as the user admin, bypassing its proxy.
func (s *Server) Command(ctx context.Context, args ...any) *redis.Cmd {
	reply := redis.NewCmd(ctx, args...)
	reply.SetErr(s.node.ask(ctx, fmt.Sprint(args[:min(2, len(args))], " on"), func(client *redis.Client) error {
		return client.Process(ctx, reply)
	}))
	return reply
}

// Log returns what the server has written to its log so far.
func (s *Server) Log(ctx context.Context) (string, error) { return s.node.Log(ctx) }

// Kill kills the server with SIGKILL.
func (s *Server) Kill(ctx context.Context) error {
	s.away.Store(true)
	return s.node.Kill(ctx)
}

// Start restarts a killed server in the role given by its configuration file. A former master is a
// master again until the Sentinels or the cluster demote it.
func (s *Server) Start(ctx context.Context, data Data) error {
	return s.comeBack(s.node.Start(ctx, data))
}

// Pause freezes the server. Its connections stay open, but it does not respond.
func (s *Server) Pause(ctx context.Context) error {
	s.away.Store(true)
	return s.node.Pause(ctx)
}

// Resume resumes a paused server.
func (s *Server) Resume(ctx context.Context) error { return s.comeBack(s.node.Resume(ctx)) }

// isolate cuts the server's machine off from the other machines. Clients still reach it.
func (s *Server) isolate(context.Context) error {
	s.away.Store(true)
	s.network.isolate(s.machine, true)
	return nil
}

func (s *Server) reconnect(context.Context) error {
	s.network.isolate(s.machine, false)
	return s.comeBack(nil)
}

// comeBack records that the server's fault is over, unless undoing it failed with err.
func (s *Server) comeBack(err error) error {
	s.away.Store(err != nil)
	return err
}

// role is a server's replication state.
type role struct {
	master  bool
	online  int    // number of replicas that have finished syncing
	follows string // for a connected replica, its master's port
}

func (s *Server) replication(ctx context.Context) (r role, err error) {
	info, err := s.Command(ctx, "INFO", "replication").Text()
	r.master = field(info, "role") == "master"
	r.online = strings.Count(info, "state=online")
	if field(info, "master_link_status") == "up" {
		r.follows = field(info, "master_port")
	}
	return r, err
}

// field returns a value from an INFO or CLUSTER INFO reply, or "" if it is missing.
func field(info, name string) string {
	for line := range strings.Lines(info) {
		if value, found := strings.CutPrefix(line, name+":"); found {
			return strings.TrimSpace(value)
		}
	}
	return ""
}
