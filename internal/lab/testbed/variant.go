package testbed

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Variant is a common deviation from the manual's configuration. A layout with replicas can have
// several.
type Variant string

const (
	// MinReplicas sets min-replicas-to-write 1, as Sentinel's own manual advises. A master without a
	// replica then refuses all writes.
	MinReplicas Variant = "min-replicas"
	// OtherData stores another program's data on the servers. That program keeps writing.
	OtherData Variant = "other-data"
	// Migration gives a cluster a spare replica, which moves to a shard that has had none for 5 s.
	Migration Variant = "migration"
	// Machines distributes the servers over three machines, each of which hosts a Sentinel and one
	// server of every shard. A fault that kills, pauses or isolates a master affects its whole machine.
	// Cluster shards get two replicas each.
	Machines Variant = "machines"
	// NoLogins omits the manual's users, for clients that cannot authenticate.
	NoLogins Variant = "no-logins"
)

// ParseVariant parses a variant name.
func ParseVariant(s string) (Variant, error) {
	switch v := Variant(strings.ToLower(strings.TrimSpace(s))); v {
	case MinReplicas, OtherData, Migration, Machines, NoLogins:
		return v, nil
	}
	return "", fmt.Errorf("unknown variant %q: want %s, %s, %s, %s or %s", s, MinReplicas, OtherData, Migration, Machines, NoLogins)
}

func (s Spec) has(v Variant) bool { return slices.Contains(s.Variants, v) }

// checkVariants returns an error if the layout does not support its variants.
func (s Spec) checkVariants() error {
	switch {
	case s.Layout == Independent && len(s.Variants) > 0:
		return fmt.Errorf("%w: variant %s requires --nodes sentinel or --nodes cluster", ErrUnsupported, s.Variants[0])
	case s.has(Migration) && s.Layout != Cluster:
		return fmt.Errorf("%w: variant %s requires a cluster", ErrUnsupported, Migration)
	case s.has(Migration) && s.has(Machines):
		return fmt.Errorf("%w: variants %s and %s both set the number of replicas; choose one", ErrUnsupported, Migration, Machines)
	}
	return nil
}

// entangled reports whether a fault on one shard also affects the servers of others. If so, the bed
// injects only one server fault at a time.
func (s Spec) entangled() bool { return s.has(Machines) || s.has(Migration) }

// machineActions returns a fault's actions on the machines of the masters that it hits. After a
// failover, another node's master may be on the same machine, so it adds such nodes to the injection.
func (b *Bed) machineActions(ctx context.Context, i *Injection) (all []action, _ error) {
	masters := make([]*Server, len(b.shards))
	failing := map[string]bool{}
	for n, s := range b.shards {
		master, err := s.awaitMaster(ctx)
		if err != nil {
			return nil, err
		}
		masters[n] = master
		if slices.Contains(i.Nodes, n) {
			failing[master.machine] = true
		}
	}

	i.Nodes = nil
	for n, master := range masters {
		if failing[master.machine] {
			i.Nodes = append(i.Nodes, n)
			b.shards[n].victim = master
		}
	}

	for _, s := range b.servers {
		if failing[s.machine] {
			all = append(all, serverAction(s, i.Fault))
		}
	}
	return all, nil
}

// regroup rediscovers each shard's servers, since replicas may have migrated. It fails while a server
// belongs to no shard, or a shard has no replica.
func (b *Bed) regroup(ctx context.Context) error {
	replicas := map[string][]*Server{} // by the port of their master
	for _, s := range b.servers {
		role, err := s.replication(ctx)
		if err != nil {
			return err
		}
		replicas[role.follows] = append(replicas[role.follows], s)
	}
	if len(replicas[""]) > len(b.shards) {
		return errors.New("a server is neither a master nor a replica of any shard")
	}

	for _, s := range b.shards {
		master, err := s.master(ctx)
		if err != nil {
			return err
		}
		own := replicas[strconv.Itoa(master.port)]
		if len(own) == 0 {
			return fmt.Errorf("the master %s has no replica", master.Addr())
		}
		s.servers = append([]*Server{master}, own...)
	}
	return nil
}
