package main

import (
	"fmt"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// This file follows the advice for addresses that lead to the wrong servers.

var mixupAdvice = []adviceRow{
	{
		name: "a clone of a node", says: says(advice.SeparateCopy), procedure: separateClone, slow: true,
		provoke: func(s *site) {
			startCopies(s.nodes[:1], s.numbers(4))
			s.exportAddresses(addresses(s.numbers(4)))
		},
		follow: func(s *site, _ string) {
			s.exportAddresses(addresses(s.nodes))
			s.separate(s.numbers(4))
		},
	},
	{
		name: "a former server", says: says(advice.StopFormer), slow: true, emptiesNode: true,
		provoke: reviveFormerServer,
		follow: func(s *site, text string) {
			shutDown(s.machineIn(s.quote(text, `shut down \S+`)))
			s.exportAddresses(addresses(s.nodes))
		},
	},
	{
		name: "a clone of a former server", says: says(advice.StopFormer), procedure: separateClone, slow: true, emptiesNode: true,
		provoke: reviveFormerServer,
		follow: func(s *site, _ string) {
			s.exportAddresses(addresses(s.nodes))
			s.separate(s.numbers(4))
		},
	},
	{
		name: "a shared directory", says: says(advice.SeparateDirectories), procedure: ownDirectories, slow: true, emptiesNode: true,
		setUp: func(s *site) {
			if runtime.GOOS != "linux" {
				s.t.Skip("doctor compares directories only on Linux")
			}
			shareDirectory(s)
		},
		follow: func(s *site, _ string) { s.separateDirectories(s.nodes[0]) },
	},
	{
		name: "a restart in a shared directory", says: says(advice.EmptyCopy), procedure: ownDirectories, slow: true, emptiesNode: true,
		setUp: shareDirectory,
		provoke: func(s *site) {
			shutDown(s.nodes[0])
			rewrite(s.nodes[1])
			boot(s.nodes[0])
		},
		follow: func(s *site, text string) { s.separateDirectories(s.machineIn(s.quote(text, `restart \S+`))) },
	},
	{
		name: "swapped addresses", says: says(advice.RelistSwapped), procedure: changeNodes, slow: true,
		provoke: func(s *site) {
			vacateSecond(s)
			startEmpty(s.nodes[1])
		},
		follow: relist,
	},
	{
		name: "swapped addresses, of which one is down", says: says(advice.StartVacated), procedure: changeNodes, slow: true,
		provoke: vacateSecond,
		follow: func(s *site, text string) {
			startEmpty(s.nodes[1])
			relist(s, text)
		},
	},
	{
		name: "swapped addresses without a majority", says: says(advice.ResetSwapped), procedure: resetSwapped, slow: true,
		provoke: (*site).swapWithoutMajority,
		follow: func(s *site, _ string) {
			s.resetMovedServer()

			// The fault itself has cost the application its data. The holder's lease survives only if the repair is quick.
			_ = s.bystanders.locker.Close()
			testutil.Must(s.t, s.bystanders.app.Set(s.t.Context(), appKey, appValue, 0).Err())
			s.startHolders()
		},
	},
	{
		name: "two Sentinel groups in one address", says: says(advice.KeepOneGroup), procedure: switchClients, slow: true,
		setUp: sentinelGroup,
		provoke: func(s *site) {
			first := s.servers()[0]
			master, sentinel := s.machines[0], s.machines[1]
			master.ownConf = first.ownConf
			sentinel.ownConf = strings.Replace(s.sentinels()[0].ownConf, fmt.Sprint(first.host, " ", first.port), fmt.Sprint(master.host, " ", master.port), 1)
			sentinel.isSentinel = true
			startEmpty(master, sentinel)
			s.exportAddresses(s.given[0] + "&addr=" + sentinel.addr())
		},
		follow: func(s *site, text string) { s.switchClients(func() { useClientsAddresses(s, text) }) },
	},
}

// machineIn returns the machine whose address ends text.
func (s *site) machineIn(text string) *machine {
	s.t.Helper()
	at := slices.IndexFunc(s.machines, func(m *machine) bool { return strings.HasSuffix(text, m.addr()) })
	if at < 0 {
		s.t.Fatalf("%q names no machine", text)
	}
	return s.machines[at]
}

// reviveFormerServer replaces the first node's server, and gives the shell a fourth machine that has the old one's data.
func reviveFormerServer(s *site) {
	startCopies(s.nodes[:1], s.numbers(4))
	crash(s.nodes[0])
	startEmpty(s.nodes[0])
	s.exits(0, "until redlock doctor; do sleep 5; done")
	s.exportAddresses(addresses(s.numbers(4, 2, 3)))
}

const ownDirectories = "Give each server its own directory"

// shareDirectory sets up three masters, of which the first two have the same data directory.
func shareDirectory(s *site) {
	shared := s.path("shared")
	testutil.Must(s.t, os.Mkdir(shared, 0o700))
	for _, m := range s.numbers(1, 2) {
		m.sharedDir = shared
		boot(m) // Two servers cannot create the append-only file at the same time.
		shutDown(m)
	}
	s.setUp(3)
}

// separateDirectories follows the procedure for first, and then for each server that is left in the shared directory.
func (s *site) separateDirectories(first *machine) {
	s.follow(ownDirectories,
		func(st *step) {
			st.typed = true
			s.try(st.commands) // Doctor fails if it finds a copy.
		},
		func(*step) {
			shutDown(first)
			first.sharedDir = ""
			startEmpty(first)
		},
		typed,
		func(*step) {
			if at := slices.IndexFunc(s.nodes, func(m *machine) bool { return m.sharedDir != "" }); at >= 0 {
				s.separateDirectories(s.nodes[at])
			}
		},
	)
}

// vacateSecond loses the first node, and moves the second node's server to its address.
func vacateSecond(s *site) {
	crash(s.nodes[0])
	takePlace(s.nodes[1], s.nodes[0])
	s.nodes[0].must("CLIENT", "KILL", "TYPE", "normal")
}

// relist sets each list of nodes that the advice contains, and checks that no node is left out in the end.
func relist(s *site, text string) {
	for _, command := range regexp.MustCompile(`nodes set ([^\s;]*\d)`).FindAllStringSubmatch(text, -1) {
		setList := func(st *step) { st.run("10.0.0.1,10.0.0.2,10.0.0.4", command[1]) }
		s.follow(changeNodes, skipped, skipped, skipped, setList, skipped, skipped)
	}

	listed := s.exits(0, "redlock nodes")
	for _, n := range s.nodes {
		s.wantOutput(listed, n.addr()+" grants locks")
	}
}
