package testbed

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Variant is a way in which the servers of many teams differ from those of the manual. A layout with
// replicas can have several.
type Variant string

const (
	// MinReplicas sets min-replicas-to-write 1, as Sentinel's own manual advises. A master without a
	// replica then refuses all writes.
	MinReplicas Variant = "min-replicas"
	// OtherData puts the data of another program on the servers, which goes on writing.
	OtherData Variant = "other-data"
	// Migration gives a cluster a spare replica, which moves to a shard that has had none for 5 s.
	Migration Variant = "migration"
	// Machines puts the servers on three machines, each with one server of every shard and with a
	// Sentinel. A fault that kills, pauses or isolates a master does that to its whole machine. The
	// shards of a cluster get two replicas.
	Machines Variant = "machines"
	// NoLogins leaves out the manual's users, for clients that cannot log in.
	NoLogins Variant = "no-logins"
)

// ParseVariant reads the name of a variant.
func ParseVariant(s string) (Variant, error) {
	switch v := Variant(strings.ToLower(strings.TrimSpace(s))); v {
	case MinReplicas, OtherData, Migration, Machines, NoLogins:
		return v, nil
	}
	return "", fmt.Errorf("unknown variant %q: want %s, %s, %s, %s or %s", s, MinReplicas, OtherData, Migration, Machines, NoLogins)
}

func (s Spec) has(v Variant) bool { return slices.Contains(s.Variants, v) }

// checkVariants returns why the layout cannot have its variants, or nil.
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

// entangled reports whether a fault of one shard also reaches the servers of others. Then the bed has
// one fault of servers at a time.
func (s Spec) entangled() bool { return s.has(Machines) || s.has(Migration) }

// machineActions returns what a fault does to the machines of the masters that it hits. It adds the
// nodes to the injection whose masters are on the same machines, as they can be after failovers.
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

// regroup finds out which servers each shard has, now that replicas may have migrated. It fails
// while a server belongs to no shard, or a shard has no replica.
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
