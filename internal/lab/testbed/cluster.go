package testbed

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/freeport"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file implements the Cluster layout.

const (
	clusterShards = 3
	clusterSlots  = 16384
)

// clusterSize returns the number of servers in the cluster.
func (s Spec) clusterSize() int {
	size := clusterShards * (1 + s.Replicas())
	if s.has(Migration) {
		size++
	}
	return size
}

// cluster starts a Redis Cluster, and returns its shards in the order of the nodes.
func (b builder) cluster(ctx context.Context) (shards []*shard, err error) {
	waiver, err := b.waiveBusProtection(ctx)
	if err != nil {
		return nil, err
	}
	complete := func(s *Server, conf string) (string, error) { return withBus(s, conf+waiver) }
	servers, err := b.startServers(ctx, b.spec.clusterSize(), clusterConf, complete)
	if err != nil {
		return nil, err
	}
	if err := form(ctx, servers); err != nil {
		return nil, err
	}

	for _, tag := range access.Tags {
		s := &shard{name: tag.Name, manager: clusterSlot(tag.Slot), authorities: servers, candidates: servers}
		for n := tag.Slot * clusterShards / clusterSlots; n < len(servers); n += clusterShards {
			s.servers = append(s.servers, servers[n])
		}
		if err := s.attachReplicas(ctx); err != nil {
			return nil, err
		}
		shards = append(shards, s)
	}

	for i, s := range shards {
		s.neighbor = shards[(i+1)%len(shards)]
		if err := s.writeOnce(ctx); err != nil {
			return nil, err
		}
	}
	return shards, nil
}

// waiveBusProtection returns the configuration line that allows a cluster bus without TLS, as ours on the loopback
// interface is. Redis 8.12 does not start without that line, and earlier versions do not start with it.
func (b builder) waiveBusProtection(ctx context.Context) (line string, err error) {
	const setting = "cluster-bus-port-protected-mode"
	sample, err := startNode(ctx, 0, Spec{Kind: b.spec.Kind}, func(port int) (backend, error) { return b.newBackend(port, setup{}) })
	if err != nil {
		return "", err
	}

	err = sample.ask(ctx, "read the settings of", func(client *redis.Client) error {
		found, err := client.ConfigGet(ctx, setting).Result()
		if len(found) > 0 {
			line = setting + " no\n"
		}
		return err
	})
	return line, errors.Join(err, sample.close())
}

// withBus adds a free port for the cluster bus to a server's configuration.
func withBus(s *Server, conf string) (string, error) {
	bus, err := freeport.Take()
	if err != nil {
		return "", err
	}
	s.bus, err = s.network.expose(s.machine, bus)
	const lines = "cluster-port %d\ncluster-announce-ip 127.0.0.1\ncluster-announce-port %d\ncluster-announce-bus-port %d\n"
	return conf + fmt.Sprintf(lines, bus, s.port, s.bus), err
}

// attachReplicas makes the other servers of a new shard replicas of the first.
func (s *shard) attachReplicas(ctx context.Context) error {
	id, err := s.servers[0].Command(ctx, "CLUSTER", "MYID").Text()
	if err != nil {
		return err
	}
	for _, replica := range s.servers[1:] {
		// The replica refuses until it has met the master.
		if err := await(ctx, func() error { return replica.Command(ctx, "CLUSTER", "REPLICATE", id).Err() }); err != nil {
			return err
		}
	}
	return nil
}

// writeOnce sends a write to the replicas of a new shard. CLUSTER SLOTS omits a replica that has not
// received anything yet, and an idle master sends its first ping only after 10 s.
func (s *shard) writeOnce(ctx context.Context) error {
	master := s.servers[0]
	return await(ctx, func() error {
		if err := s.replicates(ctx, master); err != nil {
			return err
		}
		return master.Command(ctx, "SET", s.name, "", "PX", 1).Err()
	})
}

// form divides the slots evenly among the first servers, and introduces all servers to each other.
func form(ctx context.Context, servers []*Server) error {
	var errs []error
	for i, s := range servers {
		errs = append(errs, s.Command(ctx, "CLUSTER", "SET-CONFIG-EPOCH", i+1).Err())
		if i < clusterShards {
			first := clusterSlots * i / clusterShards
			next := clusterSlots * (i + 1) / clusterShards
			errs = append(errs, s.Command(ctx, "CLUSTER", "ADDSLOTSRANGE", first, next-1).Err())
		}
		for _, earlier := range servers[:i] { // gossip alone takes seconds
			errs = append(errs, s.Command(ctx, "CLUSTER", "MEET", "127.0.0.1", earlier.port, earlier.bus).Err())
		}
	}
	return errors.Join(errs...)
}

// clusterSlot implements manager for a cluster shard. Its value is the slot of the node's hash tag.
type clusterSlot int

func (slot clusterSlot) topology(ctx context.Context, authority *Server) (seen topology, err error) {
	err = authority.node.ask(ctx, "ask", func(client *redis.Client) error {
		//lint:ignore SA1019 The library finds its masters by this command, so the testbed must agree with it.
		ranges, err := client.ClusterSlots(ctx).Result()
		if err != nil {
			return err
		}
		i := slices.IndexFunc(ranges, func(r redis.ClusterSlot) bool { return r.Start <= int(slot) && int(slot) <= r.End })
		if i < 0 {
			return fmt.Errorf("no master is known for slot %d", slot)
		}
		seen.master = ranges[i].Nodes[0].Addr
		seen.replicas = len(ranges[i].Nodes) - 1

		info, err := client.ClusterInfo(ctx).Result()
		seen.ready = field(info, "cluster_state") == "ok"
		return err
	})
	return seen, err
}

func (clusterSlot) failOver(ctx context.Context, s *shard, master *Server) error {
	return s.replicaOf(master).Command(ctx, "CLUSTER", "FAILOVER").Err()
}

// moveSlot moves the slot of the shard's node to another shard's master, or back to its own, as
// redis-cli --cluster reshard does.
func (s *shard) moveSlot(ctx context.Context, home *shard) error {
	slot := int(s.manager.(clusterSlot))
	from, err := s.awaitMaster(ctx)
	if err != nil {
		return err
	}
	to, err := home.ownMaster(ctx)
	if err != nil || from == to {
		return err
	}
	fromID, err1 := from.Command(ctx, "CLUSTER", "MYID").Text()
	toID, err2 := to.Command(ctx, "CLUSTER", "MYID").Text()
	if err := errors.Join(err1, err2); err != nil {
		return err
	}

	if err := to.Command(ctx, "CLUSTER", "SETSLOT", slot, "IMPORTING", fromID).Err(); err != nil {
		return err
	}
	if err := from.Command(ctx, "CLUSTER", "SETSLOT", slot, "MIGRATING", toID).Err(); err != nil {
		return err
	}

	if err := migrateAll(ctx, slot, from, to); err != nil {
		return err
	}

	// Update the new owner first. Otherwise the two could redirect clients to each other.
	if err := to.Command(ctx, "CLUSTER", "SETSLOT", slot, "NODE", toID).Err(); err != nil {
		return err
	}
	return from.Command(ctx, "CLUSTER", "SETSLOT", slot, "NODE", toID).Err()
}

// migrateAll moves a slot's keys. It pauses for a second after the first few, so that clients encounter a
// slot that is split between two servers.
func migrateAll(ctx context.Context, slot int, from, to *Server) error {
	if _, err := migrate(ctx, slot, 3, from, to); err != nil {
		return err
	}
	timing.Sleep(ctx, time.Second) // if ctx is done, the next command fails

	for {
		moved, err := migrate(ctx, slot, 100, from, to)
		if err != nil || moved == 0 {
			return err
		}
	}
}

// migrate moves up to most keys of a slot, and returns how many it found.
func migrate(ctx context.Context, slot, most int, from, to *Server) (int, error) {
	keys, err := from.Command(ctx, "CLUSTER", "GETKEYSINSLOT", slot, most).Slice()
	if err != nil || len(keys) == 0 {
		return 0, err
	}

	args := []any{"MIGRATE", "127.0.0.1", to.port, "", 0, 5000}
	if login := to.node.options; login.Username != "" {
		args = append(args, "AUTH2", login.Username, login.Password)
	}
	args = append(append(args, "KEYS"), keys...)
	return len(keys), from.Command(ctx, args...).Err()
}
