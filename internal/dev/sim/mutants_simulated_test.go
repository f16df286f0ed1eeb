package sim

import "slices"

// alsoFoundBy lists, for each kind of simulation, the mutants that it must find as well as the test that was
// written for them.
var alsoFoundBy = map[string][]string{
	"TestSim": {"a superseded server loses its generation"},
	"TestHolders": {
		"holders: a limit of batches holds holders back",
		"holders: the last round asks no node again",
		"holders: releases outside of a round do not wait",
		"a slow node is down for holders",
		"slow: an open extend round asks no node again",
		"slow: a slow node gets no key back",
		"slow: a holder gives up connecting",
		"slow: a holder gives up on replicas",
	},
	"TestRaces": {
		"holders: a regrant with the TTL of a job's key",
		"holders: a regrant after the use of its ticket",
	},
	"TestFailovers": {
		"replicas: a failed dial makes the client stay with another address",
		"replicas: an interrupted lowering goes unnoticed",
		"replicas: a vote counts without a stored verdict",
		"replicas: a server that may evict stays durable",
	},
	"TestExpiries": {
		"long key: a grant carries the expiry",
		"long key: a renewal shortens the key",
	},
}

// inSimulations is the name suffix of a mutant that is tested a second time.
const inSimulations = " (random simulations)"

// simulatedMutants returns the mutants in alsoFoundBy.
func simulatedMutants() (again []mutant) {
	for _, m := range mutants {
		for test, names := range alsoFoundBy {
			if slices.Contains(names, m.name) {
				again = append(again, mutant{name: m.name + inSimulations, test: "internal/dev/sim " + test})
			}
		}
	}
	return again
}
