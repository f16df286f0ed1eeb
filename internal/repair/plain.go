package repair

import (
	"context"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// copyNotes is [Keys] for Plain mode, where only the notes of finished jobs have no holder. It copies
// a note that a majority stores to the nodes on which the key is free. Nobody can resume a note, so a copy
// that arrives late can only keep one node's key locked until the original would have expired.
func copyNotes(ctx context.Context, m *members.Members, keys []string) (result Result) {
	r := &repairer{Members: m}
	replies := make([][]protocol.Reply, len(keys))
	var reads []request
	for i, key := range keys {
		replies[i] = make([]protocol.Reply, len(m.Nodes))
		for _, n := range m.Voters {
			reads = append(reads, request{n.Index, node.Who(key), func(reply protocol.Reply) { replies[i][n.Index] = reply }})
		}
	}
	if failed := r.sendBatch(ctx, reads); failed != 0 || ctx.Err() != nil {
		return Result{Failed: failed}
	}

	var writes []request
	for i, key := range keys {
		note := protocol.WhoHolds(m.Rule, replies[i], m.Rule.Members())
		if !note.Held || !note.Value.Over() || note.Left == 0 {
			continue
		}

		free := protocol.Matching(m.Rule.Members(), replies[i], func(r protocol.Reply) bool { return r.Value == "" })
		free.Each(func(index int) {
			set := node.NewOwner(string(note.Value), key).Regrant(note.Left, m.Nodes[index].Timeout(), node.NoFence, node.GrantOptions{})
			writes = append(writes, request{index, set, func(protocol.Reply) {}})
		})
		if note.Nodes|free != m.Rule.Members() {
			result.Blocked = append(result.Blocked, key)
		}
	}

	result.Failed = r.sendBatch(ctx, writes)
	return result
}
