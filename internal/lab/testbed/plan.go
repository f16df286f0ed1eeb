package testbed

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/access"
)

// Plan decides when each fault occurs and which nodes it hits, in a run of the given length. The same
// seed produces the same plan. It returns an error if the nodes do not support a fault.
//
// A node's server, link and clock each have at most one fault at a time. A repetition is omitted if its
// nodes are busy, or if it would not be over by the end of the run. During a slot migration, two nodes
// share a master, so no node has another fault. Unless its target is #N, a fault hits only nodes that
// belong to the deployment at that time.
func (b *Bed) Plan(faults []Fault, length time.Duration, seed uint64) ([]Injection, error) {
	plan, err := schedule(faults, length)
	if err != nil {
		return nil, err
	}

	random := rand.New(rand.NewPCG(seed, 0))
	possible := plan[:0]
	configured := make([]int, len(b.nodes))
	for n := range configured {
		configured[n] = n
	}

	var active []Injection // the possible ones that are not over yet
	for _, i := range plan {
		active = slices.DeleteFunc(active, func(e Injection) bool { return e.Until < i.From })
		if i.Fault.Kind == Nodes {
			configured = i.Fault.Configuration()
		}
		err := b.choose(&i, configured, random, active)
		if err == nil {
			possible = append(possible, i)
			active = append(active, i)
		} else if i.From == i.Fault.Start {
			return nil, fmt.Errorf("fault %s: %w", i.Fault, err)
		}
	}
	return possible, nil
}

// schedule returns a run's injections in chronological order, without choosing their nodes.
func schedule(faults []Fault, length time.Duration) ([]Injection, error) {
	var plan []Injection
	for _, f := range faults {
		if f.Start >= length {
			return nil, fmt.Errorf("fault %s: starts after the end of the run, which lasts %v", f, length)
		}
		for from := f.Start; from < length; from += cmp.Or(f.Every, length) {
			i := Injection{Fault: f, From: from, Until: from + f.Length}
			if f.OpenEnded() {
				i.Until = length
			}
			if from > f.Start && i.Until > length {
				break
			}
			plan = append(plan, i)
		}
	}

	slices.SortStableFunc(plan, func(x, y Injection) int { return cmp.Compare(x.From, y.From) })
	return plan, nil
}

// choose selects an injection's nodes from the configured ones. earlier lists the injections that are
// still in effect when it begins.
func (b *Bed) choose(i *Injection, configured []int, random *rand.Rand, earlier []Injection) error {
	f := i.Fault
	if f.HitsClient() {
		return nil
	}
	if err := b.spec.Layout.supports(f); err != nil {
		return err
	}
	if f.Kind == Isolate && !b.spec.isolates() {
		return fmt.Errorf("%w: %s needs proxies between the servers", ErrUnsupported, f.Kind)
	}

	count, err := f.count(len(configured))
	if err != nil {
		return err
	}
	candidates := i.candidates(configured, random)
	if slices.Max(candidates) >= len(b.nodes) {
		return fmt.Errorf("no such node: the nodes are #1 to #%d", len(b.nodes))
	}

	free := slices.DeleteFunc(candidates, func(node int) bool { return i.findsBusy(node, earlier) })
	i.Nodes = slices.Sorted(slices.Values(free[:min(count, len(free))]))
	if count == 0 {
		return errors.New("a minority requires at least 3 nodes, and a Sentinel group counts as one")
	}
	if len(i.Nodes) < count {
		return fmt.Errorf("needs %d of %d nodes at %v, but only %d can be targeted then", count, len(configured), i.From, len(i.Nodes))
	}

	for _, node := range i.Nodes {
		if err := b.nodes[node].supports(f); err != nil {
			return fmt.Errorf("node %d: %w", node+1, err)
		}
	}
	return nil
}

// candidates returns the nodes that an injection may hit, in order of preference.
func (i Injection) candidates(configured []int, random *rand.Rand) []int {
	// Always shuffle, so that one injection's target does not change which nodes the others hit.
	shuffled := slices.Clone(configured)
	random.Shuffle(len(shuffled), func(x, y int) { shuffled[x], shuffled[y] = shuffled[y], shuffled[x] })

	f := i.Fault
	if number, certain := strings.CutPrefix(f.Target, "#"); certain {
		n, _ := strconv.Atoi(number)
		return []int{n - 1}
	}
	if f.Target == "next" {
		repetition := int((i.From - f.Start) / max(f.Every, 1))
		return []int{configured[repetition%len(configured)]}
	}
	return shuffled
}

// findsBusy reports whether the part of a node that i would hit still has one of the earlier faults.
func (i Injection) findsBusy(node int, earlier []Injection) bool {
	return slices.ContainsFunc(earlier, func(e Injection) bool {
		sameNode := slices.Contains(e.Nodes, node) || e.Fault.Kind == Move || i.Fault.Kind == Move
		return sameNode && e.Fault.part() == i.Fault.part()
	})
}

// supports returns an error if the node does not support a fault.
func (n *Node) supports(f Fault) error {
	changesData := f.Kind == Flush || f.Kind == Nodes || f.Value == "empty"
	switch {
	case n.foreign && access.Indirect(n.addr):
		return errIndirect
	case f.part() == "link" && n.Link == nil:
		return fmt.Errorf("%w: %s requires a proxy in front of the node", ErrUnsupported, f.Kind)
	case f.part() == "clock" && n.Clock == nil:
		return fmt.Errorf("%w: clock faults require process nodes", ErrUnsupported)
	case n.foreign && changesData:
		return errKeepsData
	case f.part() != "server":
		return nil
	}

	if user, ok := n.backend.(*commands); ok {
		if f.Kind == Pause {
			return fmt.Errorf("%w: pausing it requires redlock chaos with --docker-label", ErrUnsupported)
		}
		if user.nodes.KillCommand == "" || user.nodes.StartCommand == "" {
			return fmt.Errorf("%w: killing it requires redlock chaos with --docker-label, or with --kill-cmd and --start-cmd", ErrUnsupported)
		}
	}
	return nil
}
