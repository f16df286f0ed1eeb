package members

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/quorum"
)

// A round may keep its votes only if none of them could count for the wrong server, configuration or TTL.
func TestDiffersOnlyInAddresses(t *testing.T) {
	conf := &Configuration{Number: 1}
	nodes := []*node.Node{{Index: 0}, {Index: 1}, {Index: 2}, {Index: 3}}

	// snapshot assigns each node to the member with the given ID, or to none.
	snapshot := func(ids ...string) *Members {
		m := &Members{Conf: conf, MaxTTL: time.Second, ids: ids}
		var voters quorum.Set
		for i, id := range ids {
			m.Nodes = append(m.Nodes, nodes[i])
			if id != "" {
				m.Voters = append(m.Voters, nodes[i])
				voters = voters.With(i)
			}
		}
		m.Rule = quorum.Majorities(voters, 0)
		return m
	}
	changed := func(change func(*Members)) *Members {
		m := snapshot("a", "b", "c")
		change(m)
		return m
	}

	for name, c := range map[string]struct {
		next *Members
		want bool
	}{
		"the same voters":               {snapshot("a", "b", "c", ""), true},
		"a member has a new node":       {snapshot("a", "b", "", "c"), true},
		"a node has another member":     {snapshot("a", "", "b", "c"), false},
		"an index has another node":     {changed(func(m *Members) { m.Nodes[2] = &node.Node{Index: 2} }), false},
		"the configuration has changed": {changed(func(m *Members) { m.Conf = &Configuration{Number: 2} }), false},
		"MaxTTL has changed":            {changed(func(m *Members) { m.MaxTTL *= 2 }), false},
	} {
		if got := c.next.DiffersOnlyInAddresses(snapshot("a", "b", "c")); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
