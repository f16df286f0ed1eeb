package grid

import (
	"fmt"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// event is something that happens to the nodes or the network.
type event struct {
	name string
	run  func(s *scene)   // blocks until the event is over
	fits func(setup) bool // nil if the event can happen in every setup
}

const renewal = "credential renewal"

var events = slices.Concat([]event{
	{name: "nothing", run: func(*scene) {}},
	{name: "connection reset", run: (*scene).resetConnections},
	{name: "restart with data", run: func(s *scene) { s.restart(s.masters(), false) }},
	{name: "one node restarts empty", run: func(s *scene) { s.restart(s.masters()[:1], true) }},
	{name: "one node is flushed", run: func(s *scene) { s.masters()[0].FlushAll() }},
	{name: "backup", run: (*scene).backUp},
	{name: renewal, run: func(s *scene) { s.tokens.Renew("second") }},
	{name: "stale key on one node", run: (*scene).leaveStaleKey, fits: hasMinority},
	{name: "one node refuses", run: func(s *scene) { suffer(s.networks[:1], memory.Refusal, 12*time.Second) }, fits: hasMinority},
	{name: "one node hangs", run: func(s *scene) { suffer(s.networks[:1], memory.Hang, 12*time.Second) }, fits: hasMinority},
	{name: "planned failover", run: func(s *scene) { s.group.Failover(s.group.Servers[1]) }, fits: hasReplicas},
	{name: "master crashes", run: func(s *scene) { s.failOver(memory.Cut) }, fits: hasReplicas},
	{name: "master hangs", run: func(s *scene) { s.failOver(memory.Hung) }, fits: hasReplicas},
	{name: "master loses its replicas", run: (*scene).isolateMaster, fits: hasReplicas},
}, outages())

// named returns the events with the given names.
func named(names ...string) (some []event) {
	for _, name := range names {
		some = append(some, events[slices.IndexFunc(events, func(e event) bool { return e.name == name })])
	}
	return some
}

func hasExpiry(s setup) bool   { return s.expiry > 0 }
func hasMinority(s setup) bool { return s.nodes > 1 }
func hasReplicas(s setup) bool { return s.cfg.Replicas > 0 }

// outages returns every kind of outage of all nodes, in four lengths.
func outages() (all []event) {
	for _, kind := range []memory.Outage{memory.Refusal, memory.Hang, memory.PacketLoss, memory.DeadPath} {
		for _, length := range []time.Duration{300 * ms, 1500 * ms, 4 * time.Second, 40 * time.Second} {
			all = append(all, event{name: fmt.Sprint(kind, " for ", length), run: func(s *scene) {
				// Vary the length, so that no revision is lucky with the phase of its retries.
				suffer(s.networks, kind, length-s.upTo(length/4))
			}})
		}
	}
	return all
}

func suffer(networks []*memory.Network, kind memory.Outage, length time.Duration) {
	for _, n := range networks {
		n.Begin(kind)
	}
	time.Sleep(length)
	for _, n := range networks {
		n.Heal()
	}
}

func (s *scene) resetConnections() {
	for _, n := range s.networks {
		n.Reset()
	}
}

func (s *scene) restart(servers []*memory.Node, empty bool) {
	for _, server := range servers {
		server.Restart(empty)
	}
	if s.group != nil {
		for _, replica := range s.group.Servers[1:] {
			s.group.Follow(replica, s.group.Servers[0])
		}
	}
}

// backUp shows in INFO what redis-cli --rdb does: it counts as a full sync, without a PSYNC.
func (s *scene) backUp() {
	replicas := s.setup.cfg.Replicas
	for _, server := range s.masters() {
		server.SetInfo(map[string]string{
			"sync_full":       fmt.Sprint(replicas + 1),
			"sync_partial_ok": "0",
			"cmdstat_psync":   fmt.Sprintf("calls=%d,usec=9", replicas),
		})
	}
}

// leaveStaleKey makes the nearest node store the key of a holder whose release it has missed.
func (s *scene) leaveStaleKey() { storeForeignLock(s.masters()[:1], s.key) }

// storeForeignLock locks key for an hour, for a holder that sends no commands.
func storeForeignLock(servers []*memory.Node, key string) {
	for _, server := range servers {
		_ = server.Set(key, "0b5e7a1c-5f2d-4c3b-9a8e-7d6c5b4a3f2e")
		server.SetTTL(key, time.Hour)
	}
}

// failoverTime is about how long Sentinels with the manual's settings take to replace a master.
const failoverTime = 4 * time.Second

func (s *scene) failOver(fault memory.Fault) {
	s.group.Servers[0].SetFault(fault)
	s.promoteReplica()
}

func (s *scene) isolateMaster() {
	for _, replica := range s.group.Servers[1:] {
		s.group.Stall(replica)
	}
	s.promoteReplica()
}

func (s *scene) promoteReplica() {
	time.Sleep(failoverTime - s.upTo(failoverTime/4))
	next := s.group.Servers[1]
	s.group.Promote(next)
	s.group.Follow(s.group.Servers[2], next)
	s.group.Move(next)
}
