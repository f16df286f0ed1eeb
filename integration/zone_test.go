package main

import (
	"testing"
)

const recoverZone = "Recover a one-replica cluster from a lost zone"

// A cluster with one replica per shard stops locking when it loses a zone. The manual's emergency step
// restores locking for the running clients, and can be reverted when the zone returns. Afterward, the
// cluster's stop hook lets an uninstall finish.
func TestRecoverZone(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setUpCluster(1)
	s.becomeAdmin()
	masters, zone := s.masters(), s.zone(1)
	crash(zone...)
	s.follow(recoverZone,
		typed,
		func(*step) {
			s.wantOutput(s.exits(1, "redlock doctor"), recoverZone)
			if _, err := dial(t, s.urls(), s.config).TryLock(t.Context(), "orders/42"); err == nil {
				t.Error("got a lock before the emergency step")
			}
		},
		func(st *step) {
			st.run()
			s.wantLocks()
			s.restartClients()
		},
		func(st *step) {
			boot(zone...)
			st.run()
		},
		func(st *step) {
			st.run()
			s.wantOutput(s.exits(0, "redlock nodes"), "Replicas 1")
			s.wantLocks()
		},
		func(*step) {
			for _, server := range without(masters, s.masters()) {
				s.exits(0, s.commandsOf(restartCluster, 1)+s.commandsOf(restartCluster, 5), append(server.as(), "REPLICAS=2", "REPLICAS=1")...)
			}
			s.wantLocks()
		},
	)
	s.judge()
	s.scaleToZero(restartCluster, "REPLICAS=2", "REPLICAS=1")
}
