package inspect

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/sentinel"
	"github.com/quorumlock/quorumlock/internal/node"
)

// This file looks for the settings that keep a Sentinel group from ever becoming ready, so that a script
// can stop waiting for it.

// misconfiguredError is a reason for refusing a restart that waiting cannot resolve.
type misconfiguredError struct{ *sentinel.Flaw }

func (e misconfiguredError) Error() string { return e.Flaw.String() }

func isMisconfigured(err error) bool {
	_, ok := errors.AsType[misconfiguredError](err)
	return ok
}

// readServers reads the master of n, its connected replicas, and the replicas that a Sentinel considers up.
func (d *Deployment) readServers(ctx context.Context, g groupSurvey, n Node) (servers []sentinel.Server) {
	var addrs []string
	if n.Role == "master" {
		for _, replica := range n.listReplicas(ctx) {
			addrs = append(addrs, replica.Addr)
		}
	}
	for _, v := range g.Views {
		addrs = append(addrs, v.Master.Addr())
		for _, replica := range v.Replicas {
			if !replica.Has("s_down") {
				addrs = append(addrs, replica.Addr())
			}
		}
	}
	var clients []*redis.Client
	for _, addr := range slices.Compact(slices.Sorted(slices.Values(addrs))) {
		client := node.Connect(ctx, g.group.Server(addr), d.cfg.Timeout)
		defer client.Close()
		clients = append(clients, client)
	}
	for _, s := range sentinel.ReadServers(ctx, clients) {
		// A server can be known under both a host name and an IP address.
		if s.RunID() == "" || !slices.ContainsFunc(servers, func(other sentinel.Server) bool { return other.RunID() == s.RunID() }) {
			servers = append(servers, s)
		}
	}
	return servers
}

// findObstacle returns a flaw that keeps [groupSurvey.check] from ever passing, or nil.
func (g groupSurvey) findObstacle(servers []sentinel.Server, replicas int) *sentinel.Flaw {
	missesMaster := slices.ContainsFunc(g.Views, func(v sentinel.View) bool { return !v.Master.Reachable() })
	var unmonitored *sentinel.Flaw
	for _, s := range servers {
		switch flaw := s.CheckMonitoring(); {
		case s.IsMaster() && flaw != nil && missesMaster:
			return flaw
		case s.IsMaster():
		case flaw != nil:
			unmonitored = flaw
		default:
			replicas--
		}
	}
	if unmonitored != nil && replicas > 0 {
		return unmonitored
	}
	return g.checkPriorities(servers)
}

// checkPriorities is [sentinel.CheckPriorities], but returns nil if a replica that could be promoted is down.
func (g groupSurvey) checkPriorities(servers []sentinel.Server) *sentinel.Flaw {
	mayReturn := func(r access.Instance) bool { return r.Has("s_down") && r["slave-priority"] != "0" }
	if slices.ContainsFunc(g.Views, func(v sentinel.View) bool { return slices.ContainsFunc(v.Replicas, mayReturn) }) {
		return nil
	}
	return sentinel.CheckPriorities(servers)
}

// checkStranded returns an error if an unlinked server must keep running, because its
// group has too few replicas to grant locks and restarting the server is not the remedy.
func (d *Deployment) checkStranded(ctx context.Context, s Status, server *redis.Options, surveys []groupSurvey) error {
	for _, g := range surveys {
		n := s.nodeOf(g.group)
		if n.Replicas >= node.Confirmers(n.settings.Replicas) {
			continue
		}
		client := node.Connect(ctx, server, d.cfg.Timeout)
		id := client.InfoMap(ctx, "server").Item("Server", "run_id")
		_ = client.Close()
		servers := d.readServers(ctx, g, n)
		own := slices.IndexFunc(servers, func(s sentinel.Server) bool { return id != "" && s.RunID() == id })
		master := slices.IndexFunc(servers, sentinel.Server.IsMaster)
		if own >= 0 && master >= 0 {
			return stranded(servers[own], servers[master])
		}
	}
	return nil
}

// stranded decides for checkStranded. An ordinary replica with a wrong password can be stopped, because that is
// how an operator rolls back its configuration. A replaced master cannot, because its failover is incomplete.
func stranded(server, master sentinel.Server) error {
	flaw := server.CheckPermissionsOn(master)
	if server.IsReplacedMaster() {
		flaw = server.CheckReplication(master)
	}
	switch {
	case flaw != nil:
		return misconfiguredError{flaw}
	case server.IsReplacedMaster():
		return fmt.Errorf("the server has not synced from its successor %s, which has too few replicas to grant locks: if this persists, run redlock doctor", master.Addr)
	}
	return nil
}
