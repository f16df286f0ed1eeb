package main

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows the advice about replicas, Sentinel groups and clusters.

// masterWithReplicas returns the setup for one master with that many replicas, and a matching setting.
func masterWithReplicas(count int) func(*site) {
	return func(s *site) {
		s.nodes = s.machines[:1]
		startEmpty(s.nodes...)
		s.addReplicas(s.nodes[0], s.machines[1:1+count]...)
		s.useReplicas(count)
		s.exits(0, fmt.Sprint("redlock init --new --max-ttl 10s --replicas ", count))
	}
}

func (s *site) useReplicas(count int) {
	s.config.Replicas = count
	s.exports = append(s.exports, fmt.Sprint("REDLOCK_REPLICAS=", count))
}

// changeReplicas follows the procedure. start is its first step.
func (s *site) changeReplicas(count int, start func()) {
	s.t.Helper()
	s.follow(changeReplicas,
		func(*step) { start() },
		func(st *step) {
			s.exports = append(s.exports, "REDLOCK_REPLICAS=")
			st.run("--replicas 2", fmt.Sprint("--replicas ", count))
		},
		func(*step) {
			s.useReplicas(count)
			s.restartClients()
		},
	)
}

// advisedReplicas returns the number after --replicas in the advice.
func (s *site) advisedReplicas(text string) int {
	count, _ := strconv.Atoi(strings.TrimPrefix(s.quote(text, `set --replicas \d`), "set --replicas "))
	return count
}

var replicaAdvice = []adviceRow{
	{
		name: "one node has a replica", says: says(advice.SetReplicas), procedure: changeReplicas, slow: true,
		provoke: func(s *site) { s.addReplicas(s.nodes[0], s.machines[3]) },
		follow: func(s *site, _ string) {
			s.changeReplicas(1, func() {
				s.addReplicas(s.nodes[1], s.machines[4])
				s.addReplicas(s.nodes[2], s.machines[5])
			})
		},
	},
	{
		name: "only one replica", says: says(advice.AddReplica), procedure: changeReplicas, slow: true,
		setUp: masterWithReplicas(1),
		follow: func(s *site, text string) {
			s.changeReplicas(s.advisedReplicas(text), func() { s.addReplicas(s.nodes[0], s.machines[2]) })
		},
	},
	{
		name: "a replica is down", says: says(advice.RestoreReplicas), slow: true,
		setUp:   masterWithReplicas(2),
		provoke: func(s *site) { crash(s.machines[2]) },
		follow:  func(s *site, _ string) { s.addReplicas(s.nodes[0], s.machines[2]) },
	},
	{
		name: "a replica is gone", says: says(advice.RestoreReplicas), procedure: changeReplicas, slow: true,
		setUp:   masterWithReplicas(2),
		provoke: func(s *site) { crash(s.machines[2]) },
		follow:  func(s *site, text string) { s.changeReplicas(s.advisedReplicas(text), func() {}) },
	},
	{
		name: "a long wait after a failover", says: says(advice.LowerMaxTTL), procedure: changeSettings, slow: true,
		setUp: func(s *site) {
			s.maxTTL = redlock.DefaultMaxTTL
			masterWithReplicas(2)(s)
			s.maxTTL = redlock.DefaultTTL
		},
		follow: func(s *site, text string) {
			s.follow(changeSettings, skipped, func(st *step) { st.run("--max-ttl 1m --deployment shop", s.quote(text, `--max-ttl \w+`)) }, skipped)
		},
	},
	{
		name: "replicas in Plain mode", says: says(advice.UseFenced), procedure: "Move from Plain to Fenced", slow: true,
		setUp:   plainMasters(1),
		provoke: func(s *site) { s.addReplicas(s.nodes[0], s.numbers(2, 3)...) },
		follow: func(s *site, _ string) {
			const procedure = "Move from Plain to Fenced"
			page := read(s.t, "../docs/migrating.md")
			s.wantOutput(page, "## "+procedure)

			s.flags = ""
			s.setMaxTTL(s.maxTTL)
			s.useReplicas(2)
			s.exits(0, "redlock run --wait 5m orders/first-lock -- true")
			s.config.Mode = redlock.Fenced
			s.restartClients()
			s.leaveKeys()
			s.followed = append(s.followed, procedure)
		},
	},
}

func sentinelGroup(s *site) {
	s.setUpSentinel()
	s.becomeAdmin()
	exporting("REDLOCK_SENTINEL_USER=admin", "REDLOCK_SENTINEL_PASSWORD_FILE=admin-password")(s)
}

func (s *site) replicas() []*machine { return without(s.servers(), s.masters()) }

// onReplica returns the action that sends a command to the first replica.
func onReplica(command ...any) func(*site) {
	return func(s *site) { s.replicas()[0].must(command...) }
}

// fixReplica returns the action that reconfigures the first replica.
func fixReplica(commands ...string) func(*site, string) {
	return func(s *site, _ string) { s.reconfigure(s.replicas()[:1], commands...) }
}

func setOnAllServers(s *site, text string) { s.setAsAdvised(text, s.servers()...) }

// onAllServers returns the action that sends a command to every server of a group or a cluster.
func onAllServers(command ...any) func(*site) {
	return func(s *site) {
		for _, m := range s.servers() {
			m.must(command...)
		}
	}
}

// editConf changes the file of a server that keeps its own.
func (m *machine) editConf(pattern, replacement string) {
	file := filepath.Join(m.dir, "redis.conf")
	write(m.site.t, file, regexp.MustCompile(pattern).ReplaceAllString(read(m.site.t, file), replacement))
}

// restartReplica follows the procedure for a group, for one replica. change runs while it is down.
func (s *site) restartReplica(replica *machine, change func()) {
	s.t.Helper()
	exports := s.exports
	s.follow(restartGroup,
		remember(replica),
		typed,
		func(*step) {
			shutDown(replica)
			change()
			boot(replica)
		},
		typed,
	)
	s.exports = exports
}

// resyncReplica returns the action that turns on a setting of the first replica, and restarts it without its data.
// The replica must then have the keys that it was missing.
func resyncReplica(setting string) func(*site, string) {
	return func(s *site, text string) {
		replica := s.replicas()[0]
		s.restartReplica(replica, func() {
			replica.editConf(setting+" no", s.quote(text, setting+" yes"))
			s.quote(text, "without its data")
			testutil.Must(s.t, os.RemoveAll(filepath.Join(replica.dir, "appendonlydir")))
			testutil.Must(s.t, os.RemoveAll(filepath.Join(replica.dir, "dump.rdb")))
		})
		s.wantKeys(replica)
	}
}

var sentinelAdvice = slowRows(sentinelGroup, []adviceRow{
	{
		name: "no user for the Sentinels", says: says(advice.FixLookup),
		provoke: exporting("REDLOCK_SENTINEL_USER="),
		follow:  func(s *site, text string) { exporting(s.quote(text, `REDLOCK_SENTINEL_USER`) + "=admin")(s) },
	},
	{
		name: "a Sentinel as a node", says: says(advice.NameMaster),
		provoke: func(s *site) { s.exportAddresses(s.sentinels()[0].addr()) },
		follow:  useClientsAddresses,
	},
	{
		name: "only one Sentinel", says: says(advice.ListSentinels),
		provoke: func(s *site) { s.exportAddresses("redis://" + s.sentinels()[0].addr() + "?master_name=main") },
		follow:  useClientsAddresses,
	},
	{
		name: "Sentinels separated by commas", says: says(advice.WriteFullURLs),
		provoke: func(s *site) { s.exportAddresses("redis://" + addresses(s.sentinels()) + "?master_name=main") },
		follow:  useClientsAddresses,
	},
	{
		name: "a Sentinel as a node, without INFO", says: says(advice.FixAddress),
		provoke: func(s *site) {
			s.sentinels()[0].must("ACL", "SETUSER", "locks", "-info")
			s.exportAddresses(s.sentinels()[0].addr())
			s.flags = "--user locks --password-file password"
		},
		follow: useClientsAddresses,
	},
	{
		name: "a demoted master", says: says(advice.PromoteAgain), procedure: "If the failover is killed",
		provoke: func(s *site) {
			for _, replica := range s.replicas() { // The Sentinels would otherwise replace the master.
				replica.must("CONFIG", "SET", "replica-priority", 0)
			}
			s.masters()[0].must("REPLICAOF", "127.0.0.1", s.machines[0].port)
		},
		follow: func(s *site, _ string) {
			onMaster := func(st *step) { st.run("OLD-MASTER", s.servers()[0].cli(), "SERVER", s.servers()[0].cli()) }
			s.follow("If the failover is killed", skipped, onMaster, onMaster)
		},
	},
	{
		name: "Sentinels that wait long", says: says(advice.DetectSooner),
		provoke: slowDownSentinels, follow: speedUpSentinels,
	},
	{
		name: "a delayed full sync", says: says(advice.SyncAtOnce), procedure: reconfigure,
		provoke: onAllServers("CONFIG", "SET", "repl-diskless-sync-delay", 5), follow: setOnAllServers,
	},
	{
		name: "Sentinel cannot promote", says: says(advice.Grant), procedure: reconfigure,
		provoke: onReplica("ACL", "SETUSER", "sentinel", "-slaveof"),
		follow: func(s *site, text string) {
			fixReplica("ACL SETUSER sentinel "+s.quote(text, `\+\w+`))(s, text)
		},
	},
	{
		name: "a replica lacks the clients' user", says: says(advice.CopyUser), procedure: reconfigure,
		provoke: onReplica("ACL", "DELUSER", "locks"),
		follow: func(s *site, text string) {
			rules := s.quote(s.exits(0, "admin "+s.masters()[0].cli()+" ACL LIST"), `user locks .*`)
			fixReplica("ACL SETUSER '"+strings.Join(strings.Fields(rules)[1:], "' '")+"'")(s, text)
		},
	},
	{
		name: "a replica has other limits", says: says(advice.CopyLimits), procedure: reconfigure,
		provoke: onReplica("CONFIG", "SET", "min-replicas-to-write", 3),
		follow:  fixReplica("CONFIG SET maxmemory 0", "CONFIG SET maxmemory-policy noeviction", "CONFIG SET min-replicas-to-write 0"),
	},
	{
		name: "a replica has a wrong password", says: says(advice.FixReplicaLogin), procedure: reconfigure,
		provoke: onReplica("CONFIG", "SET", "masterauth", "wrong"), follow: fixReplica("CONFIG SET masterauth REPLICA-PASSWORD"),
	},
	{
		name: "no replica may be promoted", says: says(advice.RaisePriority), procedure: reconfigure,
		provoke: onAllServers("CONFIG", "SET", "replica-priority", 0),
		follow: func(s *site, text string) {
			s.quote(text, `the master and at least one replica`)
			s.reconfigure([]*machine{s.masters()[0], s.replicas()[0]}, "CONFIG SET replica-priority 100")
		},
	},
	{
		name: "a writable replica", says: says(advice.MakeReadOnly), procedure: restartGroup,
		provoke: func(s *site) {
			replica := s.replicas()[0]
			replica.must("CONFIG", "SET", "replica-read-only", "no")
			replica.must("CONFIG", "REWRITE")
			s.await("the ticket to replicate", func() error { return replica.shows("1", "DEL", s.clients.ticket) })
		},
		follow: resyncReplica("replica-read-only"),
	},
	{
		name: "Redis 6 without stale data", says: says(advice.ServeStaleData), procedure: reconfigure,
		provoke: func(s *site) {
			replica := s.replicas()[0]
			s.restartReplica(replica, func() { replica.program = s.redisSix() })
			replica.must("CONFIG", "SET", "replica-serve-stale-data", "no")
		},
		follow: func(s *site, text string) { s.setAsAdvised(text, s.replicas()[0]) },
	},
	{
		name: "a replica evicts keys", says: says(advice.ResyncReplica), procedure: restartGroup,
		provoke: func(s *site) {
			replica := s.replicas()[0]
			replica.must("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "replica-ignore-maxmemory", "no", "maxmemory", 1)
			s.await("an eviction", func() error { return replica.shows(`evicted_keys:[1-9]`, "INFO", "stats") })
			replica.must("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 0)
			replica.must("CONFIG", "REWRITE")
		},
		follow: resyncReplica("replica-ignore-maxmemory"),
	},
	{
		name: "a renamed command", says: says(advice.RestoreCommands), procedure: restartGroup,
		provoke: func(s *site) {
			replica := s.replicas()[0]
			shutDown(replica)
			replica.editConf(`$`, "\nrename-command REPLICAOF HIDDEN\n")
			replica.editConf(` \+replicaof`, "")
			boot(replica)
		},
		follow: func(s *site, _ string) {
			replica := s.replicas()[0]
			s.restartReplica(replica, func() { replica.editConf(`rename-command .*`, "") })
		},
	},
	{
		name: "a master that Sentinel cannot demote", says: says(advice.RestoreCommands), procedure: failOverAlone,
		setUp: func(s *site) {
			sentinelGroup(s)
			master := s.masters()[0]
			shutDown(master)
			master.editConf(`$`, "\nrename-command REPLICAOF \"\"\nrename-command SLAVEOF \"\"\n")
			master.editConf(` \+(replicaof|slaveof)`, "")
			boot(master)
			s.await("the restart wait", func() error { return s.succeeds("redlock status --can-stop " + s.replicas()[0].addr()) })
		},
		follow: func(s *site, _ string) {
			master := s.masters()[0]
			stop := func() {
				s.stopClients()
				_ = s.bystanders.locker.Close()
			}
			start := func() {
				s.restartClients()
				s.startHolders()
			}
			master.editConf(`rename-command .*`, "")
			s.failOverAlone(master, stop, start)
		},
	},
	{
		name: "a Sentinel has a wrong password", says: says(advice.FixSentinelLogin),
		provoke: func(s *site) {
			first := s.sentinels()[0]
			first.must("SENTINEL", "CONFIG", "SET", "sentinel-pass", "wrong")
			shutDown(first)
			boot(first)
		},
		follow: func(s *site, _ string) {
			s.sentinels()[0].must("SENTINEL", "CONFIG", "SET", "sentinel-user", "admin")
			s.sentinels()[0].must("SENTINEL", "CONFIG", "SET", "sentinel-pass", "ADMIN-PASSWORD")
		},
	},
	{
		name: "a Sentinel is down", says: says(advice.StartSentinel),
		provoke: func(s *site) { crash(s.sentinels()[2]) },
		follow:  func(s *site, _ string) { boot(s.sentinels()[2]) },
	},
	{
		name: "a replica is down in Plain mode", says: says(advice.StartReplica),
		setUp:   inPlainMode(sentinelGroup),
		provoke: func(s *site) { crash(s.servers()[2]) },
		follow:  func(s *site, _ string) { boot(s.servers()[2]) },
	},
	{
		name: "a replica was removed in Plain mode", says: says(advice.StartReplica),
		setUp:   inPlainMode(sentinelGroup),
		provoke: func(s *site) { crash(s.servers()[2]) },
		follow: func(s *site, text string) {
			s.grouped = without(s.grouped, s.servers()[2:])
			resetSentinels(s, text)
		},
	},
	{
		name: "Sentinels that wait long in Plain mode", says: says(advice.DetectSooner),
		setUp: inPlainMode(sentinelGroup), provoke: slowDownSentinels, follow: speedUpSentinels,
	},
	{
		name: "a Sentinel was removed", reports: "if they were removed permanently",
		provoke: func(s *site) {
			spare := s.addSentinel()
			for _, m := range s.sentinels() {
				s.await("the Sentinels to meet", func() error { return m.shows("OK 4 usable", "SENTINEL", "CKQUORUM", "main") })
			}
			crash(spare)
			s.grouped = without(s.grouped, []*machine{spare})
		},
		follow: resetSentinels,
	},
	{
		name: "one of three Sentinels was removed", reports: "if they were removed permanently",
		provoke: func(s *site) {
			removed := s.sentinels()[2]
			crash(removed)
			s.grouped = without(s.grouped, []*machine{removed})
			s.exportAddresses(fmt.Sprintf("redis://%s?master_name=main&addr=%s", s.sentinels()[0].addr(), s.sentinels()[1].addr()))
		},
		follow: func(s *site, text string) {
			s.quote(text, `replacements until there are at least three`)
			s.addSentinel()
			resetSentinels(s, text)
		},
	},
})

func slowDownSentinels(s *site) {
	for _, m := range s.sentinels() {
		m.must("SENTINEL", "SET", "main", "down-after-milliseconds", 30000)
	}
}

// speedUpSentinels runs the advice's SENTINEL SET on each Sentinel.
func speedUpSentinels(s *site, text string) {
	for _, m := range s.sentinels() {
		s.exits(0, "admin "+m.cli()+" "+s.quote(text, `SENTINEL SET NAME [\w-]+ \d+`), "NAME", "main")
	}
}

// addSentinel starts another Sentinel in a fourth zone.
func (s *site) addSentinel() *machine {
	added := s.place(4, 26379)
	added.isSentinel = true
	added.ownConf = s.sentinels()[0].ownConf + added.ownConf
	startEmpty(added)
	return added
}

// resetSentinels runs the advice's SENTINEL RESET on each Sentinel, after which each must know three.
func resetSentinels(s *site, text string) {
	for _, m := range s.sentinels() {
		s.exits(0, "admin "+m.cli()+" "+s.quote(text, `SENTINEL RESET \w+`))
		// The advised 30 s allow for this.
		s.await("the Sentinel to recover", func() error { return m.shows("OK 3 usable", "SENTINEL", "CKQUORUM", "main") })
	}
}

// slowRows gives rows a setup, unless they have their own, and marks them as slow.
func slowRows(setUp func(*site), rows []adviceRow) []adviceRow {
	for i := range rows {
		rows[i].slow = true
		if rows[i].setUp == nil {
			rows[i].setUp = setUp
		}
	}
	return rows
}

func clusterWithReplicas(count int) func(*site) {
	return func(s *site) {
		s.setUpCluster(count)
		s.becomeAdmin()
	}
}

// masterOf returns the master that serves a slot.
func (s *site) masterOf(slot int) *machine {
	s.t.Helper()
	for _, m := range s.masters() {
		own := s.quote(m.must("CLUSTER", "NODES"), `myself,master.*`)
		for _, span := range regexp.MustCompile(` (\d+)(?:-(\d+))?`).FindAllStringSubmatch(s.quote(own, ` connected.*`), -1) {
			first, _ := strconv.Atoi(span[1])
			last, _ := strconv.Atoi(cmp.Or(span[2], span[1]))
			if first <= slot && slot <= last {
				return m
			}
		}
	}
	s.t.Fatalf("no master serves slot %d", slot)
	return nil
}

const moveSlot = "Move a slot to another shard"

// moveSlot follows the procedure.
func (s *site) moveSlot(slot int, to *machine) {
	s.t.Helper()
	from := s.masterOf(slot)
	s.follow(moveSlot,
		func(st *step) {
			st.run("SLOT=5382 FROM=10.0.0.1 FROM_PORT=6379 TO=10.0.0.2 TO_PORT=6379",
				fmt.Sprintf("SLOT=%d FROM=%s FROM_PORT=%d TO=%s TO_PORT=%d", slot, from.host, from.port, to.host, to.port))
		},
		typed,
	)
}

var clusterAdvice = slowRows(clusterWithReplicas(2), []adviceRow{
	{
		name: "full coverage", says: says(advice.AllowMissingSlots), procedure: reconfigure,
		provoke: onAllServers("CONFIG", "SET", "cluster-require-full-coverage", "yes"), follow: setOnAllServers,
	},
	{
		name: "replica migration", says: says(advice.PinReplicas), procedure: reconfigure,
		provoke: onAllServers("CONFIG", "SET", "cluster-allow-replica-migration", "yes"), follow: setOnAllServers,
	},
	{
		name: "two tags on one shard", says: says(advice.SeparateSlots), procedure: moveSlot,
		provoke: func(s *site) { s.moveSlot(access.Tags[0].Slot, s.masterOf(access.Tags[1].Slot)) },
		follow: func(s *site, text string) {
			slot, _ := strconv.Atoi(strings.TrimPrefix(s.quote(text, `slots \d+`), "slots "))
			s.moveSlot(slot, s.masterOf(0))
		},
	},
	{
		name: "two masters on one machine", says: says(advice.MoveMasterBack), procedure: "Move a master back",
		provoke: func(s *site) {
			s.awaitReady()
			s.giveBack([]*machine{s.replicaOf(s.masters()[0])})
		},
		follow: func(s *site, text string) {
			replica := s.groupedWhere(func(m *machine) bool { return strings.Contains(text, m.addr()) })[0]
			s.follow("Move a master back",
				func(st *step) {
					st.commands = s.commandsOf(restartCluster, 1)
					remember(replica)(st)
				},
				func(*step) { s.exits(0, s.commandsOf(restartCluster, 4)+s.commandsOf(restartCluster, 5)) },
			)
			for zone := 1; zone <= 3; zone++ {
				if masters := without(s.zone(zone), s.replicas()); len(masters) != 1 {
					s.t.Errorf("zone %d has %d masters, want 1", zone, len(masters))
				}
			}
		},
	},
	{
		name: "a cluster's bare address", says: says(advice.UseClusterAddress), procedure: switchClients,
		provoke: func(s *site) {
			slot, err := s.masters()[0].do("CLUSTER", "KEYSLOT", "orders/last-job").Int()
			testutil.Must(s.t, err)
			s.exportAddresses(s.masterOf(slot).addr())
			s.flags = "--plain --replicas 0"
		},
		follow: func(s *site, text string) {
			s.switchClients(func() {
				useClientsAddresses(s, text)
				s.flags = ""
			})
		},
	},
	{
		name: "one replica per shard", says: says(advice.AddZone), procedure: changeReplicas,
		setUp: clusterWithReplicas(1),
		follow: func(s *site, text string) {
			s.changeReplicas(s.advisedReplicas(text), func() {
				for zone, master := range slices.Backward(s.masters()) {
					s.joinCluster(s.placeInCluster(zone+1, 6381), master)
				}
			})
		},
	},
})

// joinCluster starts m as a replica of master, and waits until it is in sync.
func (s *site) joinCluster(m, master *machine) {
	s.t.Helper()
	startEmpty(m)
	bus := master.must("CONFIG", "GET", "cluster-port")
	m.must("CLUSTER", "MEET", master.host, master.port, s.quote(bus, `\d+`))
	s.await("the server to join", func() error { return m.do("CLUSTER", "REPLICATE", master.must("CLUSTER", "MYID")).Err() })
	s.awaitReplica(master, m)
}
