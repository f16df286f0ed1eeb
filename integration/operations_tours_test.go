package main

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file runs the procedures of operations.md on one Redis, a Sentinel group and a cluster, and in Plain mode.

// tour follows the manual on one deployment, from its first start through several procedures. They share the
// deployment because it takes long to set up, and because each must work on what the previous ones leave behind.
type tour struct {
	name  string
	setUp func(*site)

	// These procedures harm neither a holder, a ticket or a finished job, nor an application's data.
	harmless []func(*site)
	// These follow an outage, or need one.
	disruptive []func(*site)
}

var tours = []tour{
	{
		name: "Sentinel with TLS", setUp: secure(sentinelGroup),
		harmless: []func(*site){
			(*site).renewPassword, (*site).renew, (*site).replaceAuthority, reconfigureGroup, restoreGroupsDefaultUser,
			renewOneExpired, moveWholeGroup, addAndRemoveReplica, renameGroup,
		},
		disruptive: []func(*site){renewExpired, failOverWithDowntime, killFailover, loseMaster, separateInPlace, leaveGroup},
	},
	{
		name: "Sentinel with TLS in Plain mode", setUp: inPlainMode(secure(sentinelGroup)),
		harmless: []func(*site){
			(*site).renewPassword, renewForServersOnly, (*site).replaceAuthority, reconfigureGroup, restoreGroupsDefaultUser,
			restartWholeGroup, rollOutGroup,
		},
		disruptive: []func(*site){failOverWithDowntime, killFailover, loseMaster, switchToMasters},
	},
	{
		name: "cluster with TLS", setUp: secure(clusterWithReplicas(2)),
		harmless:   []func(*site){(*site).renewPassword, renewForServersOnly, (*site).replaceAuthority, moveSlotAndBack, moveClusterMachine},
		disruptive: []func(*site){loseMaster, loseTwoMasters, separateInPlace, leaveGroup},
	},
	{
		name: "cluster in Plain mode", setUp: inPlainMode(clusterWithReplicas(2)),
		harmless: []func(*site){(*site).renewPassword, moveSlotAndBack, restartClusterMaster},
	},
	{
		name: "independent masters with TLS in Plain mode", setUp: secure(plainMasters(3)),
		harmless:   []func(*site){(*site).renewPassword, (*site).replaceAuthority, moveFirst, replacePlain},
		disruptive: []func(*site){recoverPlain},
	},
	{
		name: "one Redis with TLS", setUp: secure(durableServer),
		harmless:   []func(*site){(*site).renewPassword, (*site).replaceAuthority, restartFirst, moveFirst},
		disruptive: []func(*site){loseDurableData, (*site).clearDurableMark},
	},
	{
		name: "one Redis in Plain mode", setUp: plainMasters(1),
		harmless:   []func(*site){(*site).renewPassword},
		disruptive: []func(*site){moveFirst, (*site).loseAllData},
	},
}

func (tour tour) run(s *site) {
	s.maxTTL = redlock.DefaultTTL // A lease must outlast a failover or a restart on a busy machine.
	s.clients.hasIdle = true
	tour.setUp(s)
	s.startBystanders()

	s.visit(tour.harmless)
	s.restartApp()
	s.wantBystandersUnharmed()
	s.restartFromFiles()

	if tour.disruptive != nil {
		s.visit(tour.disruptive)
		s.restartFromFiles()
	}
	s.judge()
}

// visit runs procedures. After each, the busy clients, the idle one and a new process must get locks,
// and no warning of doctor may remain.
func (s *site) visit(procedures []func(*site)) {
	for _, follow := range procedures {
		follow(s)
		s.wantLocks()
		s.wantIdleLock()
		s.wantNewcomerLock()
		s.await("a clean report", func() error {
			if output, _ := s.try("redlock doctor"); !strings.Contains(output, "problems: 0, warnings: 0") {
				return errors.New(output)
			}
			return nil
		})
	}
}

// restartApp gives the application its server's current location and TLS files.
func (s *site) restartApp() {
	_ = s.bystanders.app.Close()
	if s.given != nil {
		s.bystanders.app = s.otherProgram()
	} else {
		s.bystanders.app = s.shared.client()
	}
}

// secure returns a setup like the given one, with the manual's TLS settings and certificates that are valid for a year.
func secure(setUp func(*site)) func(*site) {
	return func(s *site) {
		s.useTLS()
		s.signer.lifetime = year
		s.signer.issue(s.t, s.path("node"))
		s.signer.issue(s.t, s.path("client"))
		setUp(s)
	}
}

// durableServer sets up a new server as one-redis.md does.
func durableServer(s *site) {
	s.setMaxTTL(s.maxTTL)
	s.nodes = s.machines[:1]
	startEmpty(s.nodes...)
	s.prepareOne("redlock init --new")
}

func restartFirst(s *site) { s.restart(s.nodes[0]) }

func moveFirst(s *site) { s.moveByFiles(s.nodes[0], s.machines[3]) }

// The server comes back empty. Once it has been marked again, it needs no restart wait after a crash.
func loseDurableData(s *site) {
	s.loseAllData()
	s.wantOutput(procedures(s.t)[noMajority], "[mark them again](#make-the-nodes-durable)")
	s.exits(0, s.commandsOf("Make the nodes durable", 3))
	crash(s.nodes...)
	boot(s.nodes...)
	s.exits(0, "redlock run --no-wait orders/42 -- true")
}

// The Sentinels' certificates have expired, so the check that precedes each restart cannot pass.
func renewExpired(s *site) {
	s.restartWithCertificate(-time.Minute, s.sentinels()...)
	s.wantOutput(s.exits(1, "redlock status --can-stop "+s.sentinels()[0].addr()), "expired")
	s.wantOutput(procedures(s.t)[renewCertificates], "restart them without waiting")
	s.restartWithCertificate(year, s.sentinels()...)
	s.awaitReady()
}

// Only one Sentinel's certificate has expired, so the check that precedes its restart blames that very Sentinel.
func renewOneExpired(s *site) {
	s.awaitReady()
	expired := s.sentinels()[0]
	s.restartWithCertificate(-time.Minute, expired)
	s.wantOutput(s.exits(1, "redlock status --can-stop "+expired.addr()), "the Sentinel at "+expired.addr())
	s.wantLocks()

	s.wantOutput(procedures(s.t)[renewCertificates], "keeps blaming the Sentinel that you are about to restart")
	s.restartWithCertificate(year, expired)
	s.awaitReady()
}

// restartWithCertificate restarts Sentinels one at a time with a new certificate, without waiting for the group.
func (s *site) restartWithCertificate(lifetime time.Duration, sentinels ...*machine) {
	s.signer.lifetime = lifetime
	s.signer.issue(s.t, s.path("node"))
	for _, m := range sentinels {
		shutDown(m)
		boot(m)
	}
}

func reconfigureGroup(s *site) {
	s.reconfigure(s.servers(), "CONFIG SET "+s.quote(read(s.t, sentinelPage), `repl-backlog-size \w+`))
}

func restoreGroupsDefaultUser(s *site) {
	for _, m := range s.servers() {
		m.must("ACL", "SETUSER", "default", "reset")
		m.must("CONFIG", "REWRITE")
	}
	s.follow(restoreDefaultUser,
		func(st *step) { s.wantOutput(st.runOn(s.all()), "none none none") },
		skipped,
		func(st *step) {
			for _, m := range s.servers() {
				m.editConf(defaultUser.String(), st.says("user default off ~* &* +@all")+"\n")
			}
			everywhere(st)
		},
		skipped, // No server has restarted in the meantime.
	)
}

// restarting returns the action that restarts machines with their data.
func restarting(machines ...*machine) func(*step) {
	return func(*step) {
		shutDown(machines...)
		boot(machines...)
	}
}

func restartWholeGroup(s *site) {
	for _, server := range append(s.replicas(), s.masters()...) {
		s.follow(restartGroup, remember(server), typed, restarting(s.podOf(server)...), typed)
	}
}

func rollOutGroup(s *site) { s.rollOut(restartGroup, s.servers()) }

func restartClusterMaster(s *site) {
	master := s.masters()[0]
	s.follow(restartCluster, remember(master), typed, restarting(master), typed, typed)
}

// The slot moves to another shard and back, so that the nodes end up on three shards again.
func moveSlotAndBack(s *site) {
	slot := access.Tags[0].Slot
	home := s.masterOf(slot)
	s.moveSlot(slot, s.masterOf(access.Tags[1].Slot))
	s.moveSlot(slot, home)
}

// joinGroup starts m empty, as a replica of a Sentinel group's master, and waits until it is in sync.
func (s *site) joinGroup(m *machine) {
	s.t.Helper()
	master := s.masters()[0]
	m.ownConf += fmt.Sprintf("\nreplicaof %s %d\n", master.host, master.port)
	startEmpty(m)
	online := fmt.Sprintf("port=%d,state=online", m.port)
	s.await("the full sync", func() error { return master.shows(online, "INFO", "replication") })
}

// A Sentinel group gets a third replica, and gives it up again.
func addAndRemoveReplica(s *site) {
	change := func(count int, start, stop func()) {
		s.follow(changeReplicas,
			func(*step) { start() },
			func(st *step) {
				st.run("--replicas 2", fmt.Sprint("--replicas ", count))
				stop()
			},
			func(*step) {
				s.useReplicas(count)
				s.restartClients()
			},
		)
		s.awaitReady()
	}

	third := s.place(4, 6379)
	third.ownConf = s.servers()[0].ownConf + third.ownConf
	change(3, func() { s.joinGroup(third) }, func() {})
	change(2, func() {}, func() {
		shutDown(third)
		s.grouped = without(s.grouped, []*machine{third})
	})
}

func renameGroup(s *site) {
	s.follow(changeSettings,
		skipped,
		func(st *step) { st.run("1m", s.maxTTL.String()) },
		func(*step) { s.useDeployment("shop") },
	)
}

// useDeployment gives the shell and the clients a deployment's name.
func (s *site) useDeployment(name string) {
	s.config.Deployment = name
	s.exports = append(s.exports, "REDLOCK_DEPLOYMENT="+name)
	s.restartClients()
}

func failOverWithDowntime(s *site) {
	master := s.masters()[0]
	if s.config.Mode == redlock.Plain {
		s.switchClients(func() { s.failOverAlone(master, func() {}, func() {}) }) // It stops, waits and starts the clients.
		return
	}
	s.failOverAlone(master, s.stopClients, s.restartClients)
}

// redlock failover has demoted the master, and the Sentinels promote no replica.
func killFailover(s *site) {
	s.awaitReady()
	master, replicas := s.masters()[0], s.replicas()
	for _, replica := range replicas {
		replica.must("CONFIG", "SET", "replica-priority", 0)
	}
	master.must("REPLICAOF", "127.0.0.1", s.machines[0].port)

	s.follow("If the failover is killed",
		skipped,
		func(st *step) {
			s.wantOutput(s.exits(1, "redlock doctor"), st.says("the server that is reported as the master is a replica"))
			st.run("SERVER", master.cli())
		},
		skipped,
	)
	for _, replica := range replicas {
		replica.must("CONFIG", "SET", "replica-priority", 100)
	}
}

// All machines fail, and a master loses its files.
func loseMaster(s *site) {
	s.awaitReady()
	lost := s.masters()[0]
	successor := s.replicaOf(lost)
	masters := len(s.masters())
	isCluster := len(s.sentinels()) == 0
	s.giveUp(s.keptKeys()...)
	crash(s.grouped...)

	procedure := recoverGroup
	if isCluster {
		procedure = recoverShard
	}
	s.follow(procedure,
		func(st *step) {
			s.waitIfPlain(st)
			boot(without(s.grouped, []*machine{lost})...)
			if isCluster {
				s.exits(0, "admin "+successor.cli()+" "+st.says("CLUSTER FAILOVER FORCE"))
			}
			s.await("a promotion", func() error {
				if len(s.masters()) < masters {
					return errors.New("no replica has taken over")
				}
				return nil
			})
		},
		func(*step) {
			if isCluster {
				s.joinCluster(lost, successor)
			} else {
				s.joinGroup(lost)
			}
		},
		finishRecovery,
	)
	s.awaitReady()
	if isCluster {
		s.giveBack([]*machine{lost})
	}
}

// All machines fail, and two of a cluster's three masters lose their files, so no replica can win an election.
func loseTwoMasters(s *site) {
	s.awaitReady()
	lost := s.masters()[:2]
	successors := []*machine{s.replicaOf(lost[0]), s.replicaOf(lost[1])}
	s.giveUp(s.keptKeys()...)
	crash(s.grouped...)

	s.follow(recoverShard,
		func(st *step) {
			boot(without(s.grouped, lost)...)
			for _, m := range successors {
				s.exits(0, "admin "+m.cli()+" "+st.says("CLUSTER FAILOVER TAKEOVER"))
			}
		},
		func(*step) {
			for i, m := range successors {
				s.await("a promotion", func() error { return m.shows("role:master", "INFO", "replication") })
				s.joinCluster(lost[i], m)
			}
		},
		finishRecovery,
	)
	s.awaitReady()
	s.giveBack(lost)
}

// replicaOf returns one of a running master's replicas.
func (s *site) replicaOf(master *machine) *machine {
	replicas := master.must("INFO", "replication")
	return s.groupedWhere(func(m *machine) bool { return strings.Contains(replicas, fmt.Sprintf("port=%d,", m.port)) })[0]
}

// A group or a cluster forgets its identity through the procedure's commands, and becomes another deployment.
// Without its clients, it stands in for its own clone.
func separateInPlace(s *site) {
	s.follow(separateClone,
		func(st *step) {
			st.typed = true // The addresses stay the same.
			s.stopClients()
			_ = s.bystanders.locker.Close()
			s.exports = append(s.exports, s.quote(st.commands, `REDLOCK_DEPLOYMENT=staging`), "REDLOCK_MAX_TTL="+s.maxTTL.String())
			s.wantOutput(s.exits(1, "redlock doctor"), fmt.Sprintf("set up for Deployment %q", s.config.Deployment))
		},
		func(st *step) {
			st.commands = st.blocks[0]
			if len(s.sentinels()) == 0 {
				st.commands = st.blocks[1]
			}
			for _, m := range s.masters() {
				st.run("NODE", m.cli())
			}
		},
		typed,
		func(*step) { s.useDeployment("staging") },
	)
	s.wantOutput(s.exits(0, "redlock nodes"), `deployment "staging"`)
}

// The locks move from a group or a cluster to independent masters.
func leaveGroup(s *site) {
	s.leaveKeys()
	s.change(4, 5, 6)
	s.stopGroup()
}

// switchToMasters is like leaveGroup, for Plain mode.
func switchToMasters(s *site) {
	next := s.numbers(4, 5, 6)
	startEmpty(next...)
	s.switchClients(func() { s.useNodes(next) })
	s.stopGroup()
}

func (s *site) stopGroup() {
	shutDown(s.grouped...)
	s.grouped = nil
}
