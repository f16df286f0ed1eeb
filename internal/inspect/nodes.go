package inspect

import (
	"cmp"
	"context"

	"github.com/quorumlock/quorumlock/internal/members"
)

// Listed is the deployment's configuration and the state of its nodes, as redlock nodes shows them.
type Listed struct {
	Status
	Number     int64    `json:"number"`          // the configuration's version, which increases with each change
	Complete   bool     `json:"complete"`        // false during a change, and after a change that failed
	Error      string   `json:"error,omitempty"` // why the change is not complete
	Old        []string `json:"old,omitempty"`   // during a change, the old nodes
	Next       []string `json:"next,omitempty"`  // during a change, the new nodes
	MaxTTL     float64  `json:"max_ttl_ms"`
	Deployment string   `json:"deployment"`
	Replicas   int      `json:"replicas,omitempty"`
	// NextReplicas is the lower setting that some nodes already use, because of a change that has not
	// reached the configuration yet. That change is in progress or was interrupted.
	NextReplicas *int `json:"next_replicas,omitempty"`
	// Stored has an entry for each of Nodes, unless they store no list.
	Stored []StoredAddrs `json:"stored,omitempty"`
}

// StoredAddrs are the addresses that the list of nodes has for one node. Clients may use any of them.
type StoredAddrs struct {
	Node  string   `json:"node"` // the node's address in [Status.Nodes]
	Addrs []string `json:"addrs"`
}

// Nodes returns the configuration stored on the nodes.
func (d *Deployment) Nodes(ctx context.Context) Listed {
	m, all := d.group.Check(ctx)
	all = d.findSwaps(m, all).nodes
	l := Listed{
		Status:     d.probedStatus(ctx, m, all),
		Number:     m.Number,
		Complete:   true,
		MaxTTL:     ms(m.MaxTTL),
		Deployment: m.Settings().Deployment,
		Replicas:   m.Settings().Replicas,
	}

	for _, h := range all {
		if addrs := storedAddrsOf(h, m, all); len(addrs) > 0 {
			l.Stored = append(l.Stored, StoredAddrs{h.Addr, addrs})
		}
	}
	if m.Conf != nil && m.Conf.Next != nil {
		known := make(names)
		known.record(m)
		l.Complete = false
		l.Old = known.list(m.Conf.Nodes).Addrs()
		l.Next = known.list(m.Conf.Next).Addrs()
	}
	if least := leastReplicas(m, all); least < l.Replicas {
		l.Complete = false
		l.NextReplicas = &least
	}
	return l
}

// names maps member IDs to the addresses that this client uses. Messages use these, because a
// configuration also contains other clients' addresses, which the operator may not recognize.
type names map[string]string

// record adds the names of the current nodes.
func (n names) record(m *members.Members) {
	for _, voter := range m.Voters {
		if id := m.ID(voter.Index); id != "" {
			n[id] = voter.Addr()
		}
	}
}

// list returns a configuration in which each node's only address is its name. It is meant for
// messages, and must not be stored.
func (n names) list(nodes []members.Member) *members.Configuration {
	named := &members.Configuration{}
	for _, m := range nodes {
		named.Nodes = append(named.Nodes, members.Member{ID: m.ID, Addrs: []string{cmp.Or(n[m.ID], m.Addrs[0])}})
	}
	return named
}
