package testbed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-multierror"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// Injection is one time at which a fault hits certain nodes, or a client: first as planned, then as
// it happened.
type Injection struct {
	Fault Fault         `json:"fault"`
	Nodes []int         `json:"nodes,omitempty"` // counted from 0; empty: a client
	From  time.Duration `json:"from"`            // planned, since the beginning of Inject
	Until time.Duration `json:"until"`

	Client string `json:"client,omitempty"` // name of the worker that was hit
	// When injecting began, the fault took effect, undoing began, and undoing ended. Zero: that
	// step has not happened.
	Started, Active, Stopping, Over time.Time
	Error                           string `json:"error,omitempty"`
}

// Plan says which nodes each fault hits, and when, in a run of the given length. The same seed
// gives the same plan. The error says which fault these nodes do not support.
//
// A node has at most one fault at a time of its server, of its link and of its clock. A repetition
// is left out when its nodes are not free then, or when it would not be over by the end of the run.
// A fault hits nodes that are the deployment's then, unless its target is #N.
func (c *Bed) Plan(faults []Fault, length time.Duration, seed uint64) ([]Injection, error) {
	var plan []Injection
	for _, f := range faults {
		if f.Start >= length {
			return nil, fmt.Errorf("fault %s: the run is over after %v", f, length)
		}
		for from := f.Start; from < length; from += cmp.Or(f.Every, length) {
			i := Injection{Fault: f, From: from, Until: from + f.Length}
			if f.Length == 0 && !f.instant() {
				i.Until = length
			}
			if from > f.Start && i.Until > length {
				break
			}
			plan = append(plan, i)
		}
	}
	slices.SortStableFunc(plan, func(a, b Injection) int { return cmp.Compare(a.From, b.From) })
	random := rand.New(rand.NewPCG(seed, 0))
	possible := plan[:0]
	members := make([]int, len(c.nodes))
	for n := range members {
		members[n] = n
	}
	for _, i := range plan {
		if i.Fault.Kind == Nodes {
			members = i.Fault.Members()
		}
		err := c.choose(&i, members, random, possible)
		if err == nil {
			possible = append(possible, i)
		} else if i.From == i.Fault.Start {
			return nil, fmt.Errorf("fault %s: %w", i.Fault, err)
		}
	}
	return possible, nil
}

// choose chooses the nodes of one injection among the deployment's members. earlier are the
// injections that have theirs.
func (c *Bed) choose(i *Injection, members []int, random *rand.Rand, earlier []Injection) error {
	f := i.Fault
	if f.hitsClient() {
		return nil
	}
	count, err := f.count(len(members))
	if err != nil {
		return err
	}
	candidates := slices.Clone(members)
	random.Shuffle(len(members), func(a, b int) { candidates[a], candidates[b] = candidates[b], candidates[a] })
	if number, certain := strings.CutPrefix(f.Target, "#"); certain {
		n, _ := strconv.Atoi(number)
		candidates = []int{n - 1}
	} else if f.Target == "next" {
		repetition := (i.From - f.Start) / max(f.Every, 1)
		candidates = []int{members[int(repetition)%len(members)]}
	}
	if slices.Max(candidates) >= len(c.nodes) {
		return fmt.Errorf("there are nodes #1 to #%d", len(c.nodes))
	}
	free := slices.DeleteFunc(candidates, func(node int) bool {
		return slices.ContainsFunc(earlier, func(e Injection) bool {
			return e.Until >= i.From && e.Fault.part() == f.part() && slices.Contains(e.Nodes, node)
		})
	})
	i.Nodes = slices.Sorted(slices.Values(free[:min(count, len(free))]))
	if count == 0 || len(i.Nodes) < count {
		return fmt.Errorf("at %v it needs %d of %d nodes that have no such fault, and there are %d", i.From, max(1, count), len(members), len(i.Nodes))
	}
	for _, node := range i.Nodes {
		if err := c.nodes[node].supports(f); err != nil {
			return fmt.Errorf("node %d: %w", node+1, err)
		}
	}
	return nil
}

// conflicts reports whether two injections change the same part of a node, or both the list.
func (i Injection) conflicts(with Injection) bool {
	return i.Fault.part() == with.Fault.part() && (i.Fault.Kind == Nodes ||
		slices.ContainsFunc(i.Nodes, func(node int) bool { return slices.Contains(with.Nodes, node) }))
}

// supports returns why a node cannot have a fault, or nil.
func (n *Node) supports(f Fault) error {
	switch {
	case f.part() == "link" && n.Link == nil:
		return fmt.Errorf("%w: %s needs a proxy in front of it", ErrUnsupported, f.Kind)
	case f.part() == "clock" && n.Clock == nil:
		return fmt.Errorf("%w: only process nodes have clocks that can be set", ErrUnsupported)
	case n.foreign && (f.Kind == Flush || f.Kind == Nodes || f.Value == "empty"):
		return errKeepsData
	case f.part() != "server":
		return nil
	}
	if user, ok := n.backend.(*commands); ok {
		if f.Kind == Pause {
			return fmt.Errorf("%w: to pause it takes redlock chaos with --docker-label", ErrUnsupported)
		}
		if user.nodes.KillCommand == "" || user.nodes.StartCommand == "" {
			return fmt.Errorf("%w: to kill it takes redlock chaos with --docker-label, or with --kill-cmd and --start-cmd", ErrUnsupported)
		}
	}
	return nil
}

// Clients are the processes that use the nodes.
type Clients interface {
	// Find returns one that a fault can hit now; nil if there is none.
	Find(fault Fault) *Worker
	// Change makes these the deployment's nodes, until ctx ends.
	Change(ctx context.Context, nodes []int) error
}

// Inject carries out a plan and returns when all its faults are over. When ctx ends, it undoes what
// is there and begins nothing more. It calls notify at each change of an injection, one call at a
// time. clients may be nil if no fault hits a client or is of the kind Nodes. The error joins those
// of the injections.
func (c *Bed) Inject(ctx context.Context, plan []Injection, clients Clients, notify func(Injection)) error {
	run := &injector{bed: c, plan: plan, clients: clients, notify: notify, began: time.Now()}
	for range plan {
		run.over = append(run.over, make(chan struct{}))
	}
	var all multierror.Group
	for n := range plan {
		all.Go(func() error {
			defer close(run.over[n])
			if err := run.play(ctx, n); err != nil {
				return fmt.Errorf("fault %s: %w", plan[n].Fault, err)
			}
			return nil
		})
	}
	return errors.Join(all.Wait().WrappedErrors()...)
}

type injector struct {
	bed     *Bed
	plan    []Injection
	over    []chan struct{} // closed when an injection is over
	clients Clients
	began   time.Time

	mu     sync.Mutex // held while notify runs
	notify func(Injection)
}

// play carries out one injection, and notifies of each step.
func (r *injector) play(ctx context.Context, number int) (err error) {
	i := r.plan[number]
	if Sleep(ctx, time.Until(r.began.Add(i.From))) != nil {
		return nil
	}
	for earlier := range number { // one that takes longer than planned
		if r.plan[earlier].conflicts(i) {
			<-r.over[earlier]
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	reached := func(step *time.Time) {
		if err != nil {
			i.Error = err.Error()
		}
		*step = time.Now()
		r.mu.Lock()
		defer r.mu.Unlock()
		r.notify(i)
	}
	actions, err := r.actions(ctx, &i)
	if err != nil && ctx.Err() != nil {
		return nil
	}
	defer reached(&i.Over)
	if err != nil {
		return err
	}
	reached(&i.Started)
	err = each(actions, func(ctx context.Context, a action) error { return a.inject(ctx) })
	reached(&i.Active)
	if err == nil && !i.Fault.instant() {
		// The time that it took to kill the nodes does not count.
		_ = Sleep(ctx, cmp.Or(i.Fault.Length, math.MaxInt64))
	}
	reached(&i.Stopping)
	if i.Fault.instant() {
		return err
	}
	return errors.Join(err, each(actions, func(ctx context.Context, a action) error {
		err := a.undo(ctx)
		if err != nil && Sleep(ctx, time.Second) == nil {
			err = a.undo(ctx) // nothing else will
		}
		return err
	}))
}

// action is what a fault does to one node or client. Instant faults have no undo.
type action struct {
	inject, undo func(ctx context.Context) error
}

// each calls do for all actions at once, with 30 s for all.
func each(actions []action, do func(context.Context, action) error) error {
	ctx, cancel := context.WithTimeoutCause(context.Background(), 30*time.Second, errors.New("not done after 30s"))
	defer cancel()
	var all multierror.Group
	for _, a := range actions {
		all.Go(func() error { return do(ctx, a) })
	}
	return errors.Join(all.Wait().WrappedErrors()...)
}

// actions returns what to do. For a fault of a client it waits up to 2 s for one that fits.
func (r *injector) actions(ctx context.Context, i *Injection) (all []action, err error) {
	if i.Fault.Kind == Nodes { // it takes as long as it takes
		return []action{{func(context.Context) error { return r.clients.Change(ctx, i.Nodes) }, nil}}, nil
	}
	for _, node := range i.Nodes {
		all = append(all, nodeAction(r.bed.nodes[node], i.Fault))
	}
	if len(all) > 0 {
		return all, nil
	}
	var w *Worker
	if poll(ctx, 2*time.Second, func() bool { w = r.clients.Find(i.Fault); return w != nil }) != nil {
		return nil, errors.New("there was no such client")
	}
	i.Client = w.Name
	return []action{workerAction(w, i.Fault)}, nil
}

// workerAction returns what a fault does to a worker. One that can be slow receives by how much, as
// a time.Duration.
func workerAction(w *Worker, f Fault) action {
	switch f.Kind {
	case Kill:
		return action{bare(w.Kill), nil}
	case Slow:
		delay, _ := time.ParseDuration(f.Value)
		return action{bare(func() error { return w.Send(delay) }), bare(func() error {
			_ = w.Send(time.Duration(0)) // fails after Stop
			return nil
		})}
	}
	return action{bare(w.Suspend), bare(w.Resume)}
}

func nodeAction(n *Node, f Fault) action {
	duration, _ := time.ParseDuration(f.Value)
	rate, _ := strconv.ParseFloat(f.Value, 64)
	switch f.Kind {
	case Kill:
		return action{n.Kill, func(ctx context.Context) error { return n.Start(ctx, f.Value != "empty") }}
	case Pause:
		return action{n.Pause, n.Resume}
	case Flush:
		return action{n.Flush, nil}
	case Cut, BlackHole, DropReplies, Slow:
		fault := map[FaultKind]memory.Fault{Cut: memory.Cut, BlackHole: memory.BlackHole, DropReplies: memory.DropReplies}[f.Kind]
		return action{bare(func() error { return n.Link.Set(fault, duration) }), bare(func() error { return n.Link.Set(memory.Healthy, 0) })}
	case ClockStep:
		return action{bare(func() error { return n.Clock.Step(duration) }), bare(func() error { return n.Clock.Step(-duration) })}
	default:
		return action{bare(func() error { return n.Clock.Rate(rate) }), bare(func() error { return n.Clock.Rate(1) })}
	}
}

// bare makes a function that needs no context take one.
func bare(do func() error) func(context.Context) error {
	return func(context.Context) error { return do() }
}
