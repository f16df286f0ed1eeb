package inspect

import (
	"context"
	"fmt"
	"net"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/inspect/sentinel"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file detects an address that lists Sentinels of separate groups, or servers of separate clusters. Each
// client follows whichever of them answers first, so clients lock on different masters.
//
// Members of one group also name different masters during a failover, but they still have servers in common.

const mergedWhy = "each client uses whichever of them answers first, so two clients can hold the same key"

// checkMerged reports each address that merges separate Sentinel groups or clusters.
func (d *Deployment) checkMerged(ctx context.Context) (found findings) {
	for _, addr := range d.addrs {
		if group, ok := access.GroupAt(addr); ok && len(group.Sentinels) > 1 {
			views := parallel.Map(group.Sentinels, func(at string) topology { return d.readSentinel(ctx, group, at) })
			if a, b, ok := findSeparate(views); ok {
				text := fmt.Sprintf("the Sentinels at %s and %s monitor separate groups that are both named %q", a, b, group.Name)
				found.add("master", Problem, text, mergedWhy, advice.KeepOneGroup)
			}
		}

		if servers := access.ClusterServersAt(addr); len(servers) > 1 {
			views := parallel.Map(servers, func(o *redis.Options) topology { return d.readClusterServer(ctx, o) })
			if a, b, ok := findSeparate(views); ok {
				found.add("master", Problem, fmt.Sprintf("the servers at %s and %s belong to separate clusters", a, b), mergedWhy, advice.KeepOneGroup)
			}
		}
	}
	return found
}

// topology is what one Sentinel or cluster server reports about its group or cluster.
type topology struct {
	from  string   // its address
	known []string // the addresses and IDs of the members that it knows; empty if it has not responded
	// isComplete reports that known still overlaps with another member's if only one of the two has seen a
	// failover. If it is false, the remaining fields decide.
	isComplete bool
	epoch      string   // a Sentinel's config-epoch, which changes with the master; empty if unknown
	history    []string // the replication IDs of its data, which a promotion passes on; empty if unknown
}

// findSeparate returns the addresses of two servers that certainly belong to different groups or clusters.
func findSeparate(all []topology) (first, second string, ok bool) {
	for i, a := range all {
		for _, b := range all[i+1:] {
			if a.isSeparateFrom(b) {
				return a.from, b.from, true
			}
		}
	}
	return "", "", false
}

func (t topology) isSeparateFrom(other topology) bool {
	if !areDisjoint(t.known, other.known) {
		return false
	}
	sameEpoch := t.epoch != "" && t.epoch == other.epoch
	return (t.isComplete && other.isComplete) || sameEpoch || areDisjoint(t.history, other.history)
}

// areDisjoint reports whether neither list is empty, and they share no value other than "", which means unknown.
func areDisjoint(a, b []string) bool {
	isShared := func(value string) bool { return value != "" && slices.Contains(b, value) }
	return len(a) > 0 && len(b) > 0 && !slices.ContainsFunc(a, isShared)
}

// readSentinel returns what the Sentinel at addr reports. A user with minimal permissions learns only the master.
func (d *Deployment) readSentinel(ctx context.Context, group access.Group, addr string) topology {
	client := connection.NewClient(ctx, group.Sentinel(addr), d.cfg.Timeout)
	defer client.Close()

	t := topology{from: addr}
	servers, err := sentinel.ReadServers(ctx, client, group.Name)
	if err != nil && !nodeerr.IsServerError(err) {
		return t
	}
	t.isComplete = err == nil
	t.epoch = servers.Master["config-epoch"]

	// The Sentinel that leads a failover already returns the new master here, while it still lists the old one above.
	reply, _ := client.Do(ctx, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", group.Name).StringSlice()
	if len(reply) != 2 {
		return t
	}
	master := net.JoinHostPort(reply[0], reply[1])
	t.known = []string{master}

	peers, _ := sentinel.ReadInstances(ctx, client, "SENTINELS", group.Name)
	for _, instance := range slices.Concat([]sentinel.Instance{servers.Master}, servers.Replicas, peers) {
		if len(instance) > 0 {
			t.known = append(t.known, instance.Addr(), instance["runid"])
		}
	}

	server := connection.NewClient(ctx, group.Server(master), d.cfg.Timeout)
	defer server.Close()
	info := sentinel.ParseInfo(server.Info(ctx).Val()) // Without INFO, all fields are empty.
	t.known = append(t.known, info["run_id"])
	t.history = historyOf(info)
	return t
}

// readClusterServer returns what a cluster's server reports. It uses the same command as clients do.
func (d *Deployment) readClusterServer(ctx context.Context, o *redis.Options) topology {
	client := connection.NewClient(ctx, o, d.cfg.Timeout)
	defer client.Close()

	t := topology{from: o.Addr}
	ranges, err := client.Do(ctx, "CLUSTER", "SLOTS").Slice()
	if err != nil {
		return t
	}

	masters := make(map[string]bool)
	for _, r := range ranges {
		if ids := serverIDsOf(r); len(ids) > 0 {
			masters[ids[0]] = true
			t.known = append(t.known, ids...)
		}
	}

	// The reply omits failed replicas, so a single shard's old and new masters may each list only themselves.
	t.isComplete = len(masters) > 1
	t.history = historyOf(sentinel.ParseInfo(client.Info(ctx).Val()))
	return t
}

// serverIDsOf returns the IDs of the master and the replicas of one range in a CLUSTER SLOTS reply.
func serverIDsOf(slotRange any) (ids []string) {
	const idAt = 2 // after the host and the port
	fields, _ := slotRange.([]any)
	for _, field := range fields {
		if server, _ := field.([]any); len(server) > idAt {
			ids = append(ids, fmt.Sprint(server[idAt]))
		}
	}
	return ids
}

// noReplicationID is the master_replid2 of a server that has had only one replication ID.
const noReplicationID = "0000000000000000000000000000000000000000"

// historyOf returns a server's current and former replication IDs, as far as it has any.
func historyOf(info sentinel.Info) []string {
	ids := []string{info["master_replid"], info["master_replid2"]}
	return slices.DeleteFunc(ids, func(id string) bool { return id == "" || id == noReplicationID })
}
