package inspect

import (
	"context"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/sentinel"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file checks that every server of a Sentinel group is configured so that it can take part in a
// failover. redlock failover runs the same checks.

// readSetups reads the configuration of the master and of every replica that a Sentinel can reach.
func (d *Deployment) readSetups(ctx context.Context, g groupSurvey) []sentinel.Setup {
	var addrs []string
	for _, v := range g.Views {
		for _, server := range append(v.Candidates(), v.Master) {
			addrs = append(addrs, server.Addr())
		}
	}
	slices.Sort(addrs)
	return parallel.Map(slices.Compact(addrs), func(addr string) sentinel.Setup {
		client := node.Connect(ctx, g.group.Server(addr), d.cfg.Timeout)
		defer client.Close()
		return sentinel.ReadSetup(ctx, addr, client)
	})
}

func (found *findings) checkSetups(setups []sentinel.Setup, servers []sentinel.Server) {
	const silently = "Sentinel ignores the server's errors, so it cannot replace a failed master with this server and does not say why"
	const unseen = "without the new name, a promotion fails silently; Sentinel does not reveal which names it knows, " +
		"so this warning remains even if sentinel.conf is correct"
	var unread []error
	for _, s := range setups {
		if flaw := s.CheckPromotion(); flaw != nil {
			found.addFlaw("promotion", flaw, silently)
		} else {
			found.addFlaw("promotion", s.CheckRenamed(), unseen)
		}
		found.addFlaw("promotion", s.CheckDemotion(), "redlock failover refuses to replace this server when it is the master")
		unread = append(unread, s.Err)
	}
	for _, s := range servers {
		unread = append(unread, s.Err)
	}
	switch {
	case slices.ContainsFunc(unread, func(err error) bool { return redis.HasErrorPrefix(err, "NOPERM") }):
		found.add("promotion", Note, "this Redis user cannot check the permissions and passwords that Sentinel and the replicas need for a failover", "",
			"run doctor once as an admin, or as a user with "+sentinel.SetupACL)
	case slices.ContainsFunc(unread, isUnknownCommand):
		found.add("promotion", Note, "a server has renamed or disabled CONFIG, ACL, CLIENT or COMMAND, so doctor cannot check all the permissions and passwords that a failover needs", "",
			"check that redis.conf has the same user, masteruser and masterauth lines on every server")
	}
}

// checkReplication warns about servers that cannot replicate from the master, or from a replica that
// Sentinel may promote.
func (found *findings) checkReplication(servers []sentinel.Server) {
	for _, master := range servers {
		for _, s := range servers {
			switch flaw := s.CheckReplication(master); {
			case s.Addr == master.Addr || master.IsExcluded():
			case !master.IsMaster():
				found.addFlaw("replication", flaw, "if "+master.Addr+" is promoted, it may have too few replicas to grant locks")
			case flaw != nil:
				found.addFlaw("replication", flaw, "a replica that is rejected cannot confirm writes, and waiting does not help")
			case s.IsUnlinked():
				found.add("replication", Warning, s.Addr+" is running, but is not replicating from "+master.Addr, "it cannot confirm writes",
					"if this persists, check its log; likely causes are a wrong masterauth, a masteruser that lacks +psync +replconf on the master, TLS settings and firewalls")
			}
		}
	}
}

// addFlaw adds a warning about flaw, unless it is nil or has already been reported.
func (found *findings) addFlaw(check string, flaw *sentinel.Flaw, why string) {
	if flaw != nil && !slices.ContainsFunc(*found, func(f Finding) bool { return f.Text == flaw.Text }) {
		found.add(check, Warning, flaw.Text, why, flaw.Fix)
	}
}

// isUnknownCommand reports whether a server rejected a command because it is renamed or disabled.
func isUnknownCommand(err error) bool { return redis.HasErrorPrefix(err, "unknown command") }
