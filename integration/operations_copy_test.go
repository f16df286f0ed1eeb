package main

import (
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// This file runs the procedures that copy a node's data.

const (
	moveNode      = "Move a node with its data"
	separateClone = "Make a clone a separate deployment"
)

// moveByFiles follows the procedure for n. The new server starts on a spare machine, which then takes over
// n's port and place.
func (s *site) moveByFiles(n, spare *machine) {
	s.t.Helper()
	n.must("SET", appKey, appValue)
	s.follow(moveNode,
		typed,
		func(st *step) {
			shutDown(n)
			if len(s.nodes) > 1 {
				s.wantLocks()
			}
			s.waitIfPlain(st)
		},
		func(*step) {
			testutil.Must(s.t, os.Rename(n.dir, spare.dir))
			boot(spare)
		},
		func(*step) { takePlace(spare, n) },
		typed,
	)
	s.wantKeys(n)
	s.wantOutput(n.must("GET", appKey), appValue)
}

func moveAllByFiles(s *site) {
	s.open(3)
	for i, n := range s.nodes {
		s.moveByFiles(n, s.machines[3+i])
	}
}

// Each machine of a Sentinel group moves during the restart procedure, the master's last.
func moveWholeGroup(s *site) {
	s.wantOutput(read(s.t, operationsPage), "follow the restart procedure instead")
	for _, server := range append(s.replicas(), s.masters()...) {
		pod := s.podOf(server)
		sentinel := without(pod, s.servers())[0]
		id := sentinel.must("SENTINEL", "MYID")
		s.follow(restartGroup, remember(server), typed, func(*step) { s.moveMachine(pod) }, typed)

		// A replica would recover without its files, but a Sentinel's ID is stored only there.
		s.wantOutput(sentinel.must("SENTINEL", "MYID"), id)
	}
}

// A cluster's machine runs a master and a replica of each other shard, which all move at once.
func moveClusterMachine(s *site) {
	servers := s.zone(1)
	master := without(servers, s.replicas())[0]
	onEachServer := func(st *step) {
		st.commands = s.commandsOf(restartCluster, 1) + st.commands
		for _, server := range servers {
			st.run(server.as()...)
		}
	}

	s.wantOutput(read(s.t, operationsPage), "step 2 for every server on the machine before you stop any")
	s.follow(restartCluster, remember(master), onEachServer, func(*step) { s.moveMachine(servers) }, onEachServer, typed)
}

// moveMachine stops the servers and any Sentinel of one machine, and starts them at the same addresses in new
// directories, which stand in for the new machine.
func (s *site) moveMachine(servers []*machine) {
	s.t.Helper()
	if len(without(servers, s.masters())) < len(servers) {
		s.t.Fatal("the machine still runs a master")
	}
	shutDown(servers...)
	s.wantLocks()

	for _, m := range servers {
		old := m.dir
		m.dir += "-moved"
		testutil.Must(s.t, os.Rename(old, m.dir))
		m.editConf(regexp.QuoteMeta(old), m.dir)
	}
	boot(servers...)
}

func cloneAll(s *site) {
	s.open(3)
	s.clone(s.nodes, s.numbers(4, 5, 6))
}

func cloneOne(s *site) {
	s.open(3)
	s.clone(s.nodes[:1], s.numbers(4))
}

// clone starts copies of the original servers, and follows the procedure that separates them.
func (s *site) clone(originals, copies []*machine) {
	s.t.Helper()
	startCopies(originals, copies)
	s.separate(copies)
}

// startCopies starts servers from the files of running ones.
func startCopies(originals, copies []*machine) {
	for i, original := range originals {
		original.must("SET", appKey, appValue)
		rewrite(original)
		testutil.Must(original.site.t, os.CopyFS(copies[i].dir+"/appendonlydir", os.DirFS(original.dir+"/appendonlydir")))
	}
	boot(copies...)
}

// separate makes copies a deployment of their own, and checks that neither deployment affects the other.
func (s *site) separate(copies []*machine) {
	s.t.Helper()
	production := s.exports
	s.follow(separateClone,
		func(st *step) {
			st.run()
			settings := strings.TrimPrefix(strings.TrimSpace(st.commands), "export ")
			settings = strings.Replace(settings, "10.0.0.4,10.0.0.5,10.0.0.6", addresses(copies), 1)
			s.exports = append(slices.Clone(production), settings, "REDLOCK_MAX_TTL="+shortTTL.String())
		},
		func(st *step) {
			st.commands = st.blocks[0] // The other one is for a cluster.
			for _, m := range copies {
				st.run("NODE", m.cli())
			}
		},
		typed,
		func(*step) {
			s.exits(0, "redlock doctor")
			s.exits(0, "redlock lock --for 1h orders/staged")
			s.exits(69, "REDLOCK_ADDRS="+addresses(s.nodes)+" redlock run --no-wait orders/astray -- true")
		},
	)
	s.exports = production

	for _, m := range copies {
		s.wantOutput(m.must("GET", appKey), appValue)
	}
	s.exits(0, "redlock run --no-wait orders/staged -- true")
	s.exits(0, "redlock doctor")
}
