package main

import (
	"os"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// This file runs the procedures that copy a node's data.

const (
	moveNode      = "Move a node with its data"
	separateClone = "Make a clone a separate deployment"
)

// move follows the procedure for n. start starts the new server on a spare machine, which then takes over
// n's port and place.
func (s *site) move(n, spare *machine, start func()) {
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
		func(*step) { start() },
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

func (s *site) moveByFiles(n, spare *machine) {
	s.t.Helper()
	s.move(n, spare, func() {
		testutil.Must(s.t, os.Rename(n.dir, spare.dir))
		boot(spare)
	})
}

func moveByReplication(s *site) {
	s.open(3)
	n, spare := s.nodes[1], s.machines[3]
	s.addReplicas(n, spare)
	s.move(n, spare, func() {
		s.wantOutput(procedures(s.t)[moveNode], "promote it with `REPLICAOF NO ONE`")
		spare.must("REPLICAOF", "NO", "ONE")
	})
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
