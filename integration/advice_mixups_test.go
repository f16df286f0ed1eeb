package main

import (
	"fmt"
	"regexp"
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
