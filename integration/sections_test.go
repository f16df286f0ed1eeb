package main

import "fmt"

// This file runs the procedures that change the number of replicas.

// setReplicas adds two replicas to one node while clients are running, and raises the setting to match.
func setReplicas(s *site) {
	s.open(1)
	s.follow(changeReplicas,
		func(*step) {
			s.wantOutput(s.exits(1, "redlock nodes set --replicas 2"), "too few replicas are connected (0,")
			s.addReplicas(s.nodes[0], s.numbers(2, 3)...)
		},
		typed,
		func(*step) {
			s.wantOutput(s.exits(0, "redlock nodes"), "Replicas 2")
			s.config.Replicas = 2
			s.restartClients()
		},
	)
}

// addReplicas starts empty replicas of master, and waits until they are in sync.
func (s *site) addReplicas(master *machine, replicas ...*machine) {
	s.t.Helper()
	master.must("CONFIG", "SET", "repl-diskless-sync-delay", "0")
	startEmpty(replicas...)
	for _, replica := range replicas {
		replica.must("CONFIG", "SET", "masteruser", "admin")
		replica.must("CONFIG", "SET", "masterauth", "ADMIN-PASSWORD")
		replica.must("REPLICAOF", master.host, master.port)
	}
	for _, replica := range replicas {
		online := fmt.Sprintf("port=%d,state=online", replica.port)
		s.await("a replica", func() error { return master.shows(online, "INFO", "replication") })
	}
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
