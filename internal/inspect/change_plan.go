package inspect

import (
	"fmt"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// Plan describes what a change to the nodes is about to do.
type Plan struct {
	Added, Removed, Left []string // addresses; Left lists all nodes after the change
	Before, After        schema.Settings
}

// newPlan returns the plan that replaces the current nodes with next. New nodes may not have an ID
// yet.
func newPlan(present, next []members.Member, before, after schema.Settings) Plan {
	p := Plan{Before: before, After: after}
	for _, m := range next {
		p.Left = append(p.Left, m.Addrs[0])
		if !has(present, m.ID) {
			p.Added = append(p.Added, m.Addrs[0])
		}
	}
	for _, m := range present {
		if !has(next, m.ID) {
			p.Removed = append(p.Removed, m.Addrs[0])
		}
	}

	slices.Sort(p.Added)
	slices.Sort(p.Removed)
	slices.Sort(p.Left)
	return p
}

// Drastic reports whether the plan may be a mistake, because it removes a majority of the nodes or
// takes their number from at least three to fewer than three.
func (p Plan) Drastic() bool {
	present := len(p.Left) - len(p.Added) + len(p.Removed)
	removesMajority := 2*len(p.Removed) > present
	losesFaultTolerance := present >= 3 && len(p.Left) < 3
	return removesMajority || losesFaultTolerance
}

// String formats the plan as a single line.
func (p Plan) String() string {
	list := func(addrs []string) string {
		if addrs == nil {
			return "none"
		}
		return strings.Join(addrs, ", ")
	}

	text := fmt.Sprintf("adding %s; removing %s; new list: %s", list(p.Added), list(p.Removed), list(p.Left))
	if p.After.MaxTTL != p.Before.MaxTTL {
		text += fmt.Sprintf("; changing MaxTTL from %v to %v", p.Before.MaxTTL, p.After.MaxTTL)
	}
	if p.After.Replicas != p.Before.Replicas {
		text += fmt.Sprintf("; changing Replicas from %d to %d", p.Before.Replicas, p.After.Replicas)
	}
	if p.After.Deployment != p.Before.Deployment {
		text += fmt.Sprintf("; changing the deployment name from %q to %q", p.Before.Deployment, p.After.Deployment)
	}
	return text
}
