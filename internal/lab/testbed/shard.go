package testbed

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// shard is a master with its replicas, and the backend of a node in a layout with replicas. Like a
// client, it looks up the master each time instead of remembering it.
//
// A shard has one fault at a time.
type shard struct {
	name        string // the name that clients use for its node
	servers     []*Server
	authorities []*Server // the servers that name the master: the Sentinels, or the whole cluster
	candidates  []*Server // the servers that can be its master, since a slot may leave its shard
	manager     manager
	neighbor    *shard // in a cluster, the shard that the node's slot is moved to

	victim *Server // the server that the latest fault hit
}

// manager abstracts the differences between Sentinel and Redis Cluster.
type manager interface {
	topology(ctx context.Context, authority *Server) (topology, error)
	failOver(ctx context.Context, s *shard, master *Server) error // begins a planned failover
}

// topology is one authority's view of a shard.
type topology struct {
	master   string // its announced address
	replicas int    // how many it considers healthy
	ready    bool   // it could take part in a failover
}

// master returns the server that all healthy authorities agree on.
func (s *shard) master(ctx context.Context) (*Server, error) {
	var named []string
	for _, authority := range present(s.authorities) {
		seen, err := s.manager.topology(ctx, authority)
		if err != nil {
			return nil, err
		}
		named = append(named, seen.master)
	}

	named = slices.Compact(named)
	if len(named) == 1 {
		for _, known := range s.candidates {
			if known.Addr() == named[0] {
				return known, nil
			}
		}
	}
	return nil, fmt.Errorf("the servers disagree on the master: they report %v", named)
}

// present returns the servers that are not dead, paused or isolated.
func present(servers []*Server) []*Server {
	return slices.DeleteFunc(slices.Clone(servers), func(s *Server) bool { return s.away.Load() })
}

func (s *shard) awaitMaster(ctx context.Context) (master *Server, err error) {
	err = await(ctx, func() error {
		master, err = s.master(ctx)
		return err
	})
	return master, err
}

// dialMaster connects to the master, bypassing its proxy.
func (s *shard) dialMaster(ctx context.Context, network, _ string) (net.Conn, error) {
	master, err := s.awaitMaster(ctx)
	if err != nil {
		return nil, err
	}
	return new(net.Dialer).DialContext(ctx, network, master.node.Origin)
}

// ownMaster returns a server in the shard that reports itself as a master and is not under a fault.
func (s *shard) ownMaster(ctx context.Context) (*Server, error) {
	for _, candidate := range present(s.servers) {
		if role, _ := candidate.replication(ctx); role.master {
			return candidate, nil
		}
	}
	return nil, errors.New("the shard has no master")
}

// replicaOf returns a server of the shard other than master.
func (s *shard) replicaOf(master *Server) *Server {
	return s.servers[(slices.Index(s.servers, master)+1)%len(s.servers)]
}

// hitMaster makes the master the victim of a fault.
func (s *shard) hitMaster(ctx context.Context, hit func(*Server) error) error {
	master, err := s.awaitMaster(ctx)
	if err != nil {
		return err
	}
	s.victim = master
	return hit(master)
}

// heal undoes a fault, if the fault reached a victim.
func (s *shard) heal(undo func(*Server) error) error {
	if s.victim == nil || !s.victim.away.Load() {
		return nil
	}
	return undo(s.victim)
}

func (s *shard) kill(ctx context.Context) error {
	return s.hitMaster(ctx, func(master *Server) error { return master.Kill(ctx) })
}

// start starts the server that was killed.
func (s *shard) start(ctx context.Context, data Data) error {
	return s.heal(func(victim *Server) error { return victim.Start(ctx, data) })
}

func (s *shard) pause(ctx context.Context) error {
	return s.hitMaster(ctx, func(master *Server) error { return master.Pause(ctx) })
}

func (s *shard) resume(ctx context.Context) error {
	return s.heal(func(victim *Server) error { return victim.Resume(ctx) })
}

func (s *shard) isolate(ctx context.Context) error {
	return s.hitMaster(ctx, func(master *Server) error { return master.isolate(ctx) })
}

func (s *shard) reconnect(ctx context.Context) error {
	return s.heal(func(victim *Server) error { return victim.reconnect(ctx) })
}

func (s *shard) failOver(ctx context.Context) error {
	return s.hitMaster(ctx, func(master *Server) error {
		// Sentinels refuse until they have enough information about the replicas.
		return await(ctx, func() error { return s.manager.failOver(ctx, s, master) })
	})
}

func (s *shard) killReplica(ctx context.Context) error {
	return s.hitMaster(ctx, func(master *Server) error {
		s.victim = s.replicaOf(master)
		return s.victim.Kill(ctx)
	})
}

// mayBePromoted reports whether any server other than the victim has become a master, or does not say.
func (s *shard) mayBePromoted(ctx context.Context) bool {
	return slices.ContainsFunc(present(s.servers), func(other *Server) bool {
		if other == s.victim {
			return false
		}
		role, err := other.replication(ctx)
		return role.master || err != nil
	})
}

// replaced reports whether a failover is complete: all authorities name a master other than the victim,
// and the remaining replicas follow it.
func (s *shard) replaced(ctx context.Context) bool {
	master, err := s.master(ctx)
	if err != nil || master == s.victim {
		return false
	}
	role, _ := master.replication(ctx)
	return role.master && role.online >= len(s.servers)-2
}

// settle waits until the shard has fully recovered.
func (s *shard) settle(ctx context.Context) error {
	return await(ctx, func() error { return s.checkWhole(ctx) })
}

// checkWhole returns nil if the shard is ready for another failover: it has one master, all other
// servers replicate from it, and the authorities agree.
func (s *shard) checkWhole(ctx context.Context) error {
	master, err := s.master(ctx)
	if err != nil {
		return err
	}

	for _, authority := range present(s.authorities) {
		seen, err := s.manager.topology(ctx, authority)
		if err != nil {
			return err
		}
		if !seen.ready || seen.replicas != len(s.servers)-1 {
			return fmt.Errorf("%s is not ready for a failover (known replicas: %d)", authority.Addr(), seen.replicas)
		}
	}
	return s.replicates(ctx, master)
}

// replicates returns nil if all other servers of the shard follow master.
func (s *shard) replicates(ctx context.Context, master *Server) error {
	for _, one := range s.servers {
		role, err := one.replication(ctx)
		switch {
		case err != nil:
			return err
		case one == master && role.online != len(s.servers)-1:
			return fmt.Errorf("master %s has the wrong number of replicas online: %d", master.Addr(), role.online)
		case one != master && role.follows != strconv.Itoa(master.port):
			return fmt.Errorf("%s is not replicating from master %s", one.Addr(), master.Addr())
		}
	}
	return nil
}

// log returns the concatenated logs of the shard's servers and Sentinels.
func (s *shard) log(ctx context.Context) (string, error) {
	servers := s.servers
	if _, watched := s.manager.(sentinels); watched {
		servers = slices.Concat(servers, s.authorities)
	}

	var all strings.Builder
	var errs []error
	for _, one := range servers {
		text, err := one.Log(ctx)
		fmt.Fprintf(&all, "==> %s <==\n%s\n", one.Addr(), text)
		errs = append(errs, err)
	}
	return all.String(), errors.Join(errs...)
}

// remove does nothing, because the bed owns the servers.
func (s *shard) remove() error { return nil }

// await retries try until it succeeds, for up to a minute. It waits longer between attempts than poll,
// because each one opens many connections.
func await(ctx context.Context, try func() error) error {
	ctx, cancel := context.WithTimeoutCause(ctx, time.Minute, errors.New("not ready after 1m"))
	defer cancel()
	for {
		err := try()
		if err == nil {
			return nil
		}
		if !timing.Sleep(ctx, probeInterval) {
			return fmt.Errorf("%w (last error: %w)", context.Cause(ctx), err)
		}
	}
}

// probeInterval is how often servers are polled during a failover.
const probeInterval = 100 * time.Millisecond
