package bench

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/parallel"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file configures how the nodes write to disk, which affects latency more than any other setting.

// persistenceArgs returns the arguments for redis-server that docs/deploy.md prescribes or, for durable
// nodes, docs/operations.md.
func (c *Config) persistenceArgs() []string {
	if c.Durable {
		return []string{"--appendfsync", "always"}
	}
	return []string{"--appendfsync", "everysec"}
}

// markDurable does what redlock init --durable does, so that a restarted node has no restart wait.
func (r *run) markDurable(ctx context.Context) error {
	if r.Plain {
		return nil // The nodes store no settings in this mode.
	}

	d, err := inspect.Open(r.nodes.Addrs(), redlock.Config{TTL: r.TTL, MaxTTL: r.MaxTTL})
	if err != nil {
		return err
	}
	defer d.Close()
	for _, n := range d.Init(ctx, members.Setup{IsNew: true, Durable: true}).Nodes {
		if n.Error != "" {
			return fmt.Errorf("mark %s as durable: %s", n.Addr, n.Error)
		}
	}
	return nil
}

// readAppendfsync returns the value of [Result.Appendfsync].
func (r *run) readAppendfsync(ctx context.Context) string {
	if r.nodes.Kind() == testbed.Embedded {
		return "off"
	}
	settings := parallel.Map(r.nodes.Nodes(), func(n *testbed.Node) string {
		setting, _ := n.Appendfsync(ctx) // A client's Redis user is not allowed to read it.
		return cmp.Or(setting, "unknown")
	})
	slices.Sort(settings)
	return strings.Join(slices.Compact(settings), "/")
}
