package main

import "strings"

// This file runs the procedures that change the number of replicas.

// setReplicas adds two replicas to one node while clients are running, and raises the setting to match.
func setReplicas(s *site) {
	s.open(1)
	s.follow("Change the number of replicas",
		func(*step) {
			host, port, _ := strings.Cut(s.nodes[0].addr(), ":")
			s.nodes[0].must("CONFIG", "SET", "repl-diskless-sync-delay", "0")
			s.wantOutput(s.exits(1, "redlock nodes set --replicas 2"), "too few replicas are connected (0,")
			startEmpty(s.numbers(2, 3)...)
			for _, replica := range s.numbers(2, 3) {
				replica.must("CONFIG", "SET", "masteruser", "admin")
				replica.must("CONFIG", "SET", "masterauth", "ADMIN-PASSWORD")
				replica.must("REPLICAOF", host, port)
			}
			s.exits(0, `until redlock status --json | grep -q '"replicas":2'; do sleep 0.1; done`)
		},
		typed,
		func(*step) {
			s.wantOutput(s.exits(0, "redlock nodes"), "Replicas 2")
			s.config.Replicas = 2
			s.restartClients()
		},
	)
}

func leaveReplicas(s *site) {
	setReplicas(s)
	s.change(4, 5, 6)
	crash(s.numbers(2, 3)...)
}

// lowerReplicas lowers the setting after the replicas are already gone and locking is unavailable.
func lowerReplicas(s *site) {
	setReplicas(s)
	crash(s.numbers(2, 3)...)
	s.exits(0, "until redlock status | grep -q 'replicas confirm'; do sleep 0.1; done")
	s.exits(0, "redlock nodes set --replicas 0")
	s.wantLocks()
}
