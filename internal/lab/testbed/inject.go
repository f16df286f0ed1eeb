package testbed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-multierror"
)

// Injection is one time at which a fault hits certain nodes, or a client: first as planned, then as
// it happened.
type Injection struct {
	Fault Fault         `json:"fault"`
	Nodes []int         `json:"nodes,omitempty"` // counted from 0; empty: a client
	From  time.Duration `json:"from"`            // planned, since the beginning of Inject
	Until time.Duration `json:"until"`
	// Paced delays a fault of nodes until those planned before it are over, and [Clients.Ready] returns.
	Paced bool `json:"-"`

	Client string `json:"client,omitempty"` // name of the worker that was hit
	// When injecting began, the fault took effect, undoing began, and undoing ended. Zero: that
	// step has not happened.
	Started, Active, Stopping, Over time.Time
	// Of a fault that has cost nodes their masters: until Promoted, no replica had taken their place.
	// At Replaced, all servers but the old masters knew the new ones. Zero: not while the fault
	// lasted.
	Promoted time.Time `json:"promoted,omitzero"`
	Replaced time.Time `json:"replaced,omitzero"`

	Error string `json:"error,omitempty"`
}

// conflicts reports whether two injections change the same part of a node, or both the list. A
// slot that moves concerns all nodes.
func (i Injection) conflicts(with Injection) bool {
	if i.Fault.part() != with.Fault.part() {
		return false
	}
	shared := func(node int) bool { return slices.Contains(with.Nodes, node) }
	moves := i.Fault.Kind == Move || with.Fault.Kind == Move
	return i.Fault.Kind == Nodes || moves || slices.ContainsFunc(i.Nodes, shared)
}

// Clients are the processes that use the nodes.
type Clients interface {
	// Find returns a process that the fault can hit now, and its name. It returns nil if there is
	// none. The fault is always applied to the process that Find returns.
	Find(ctx context.Context, fault Fault) (v Victim, name string)
	// Ready blocks until the next fault may hit nodes, or ctx is done.
	Ready(ctx context.Context)
	// Change makes these the deployment's nodes, until ctx ends.
	Change(ctx context.Context, nodes []int) error
	// FailOver carries out a planned failover of the Sentinels' master.
	FailOver(ctx context.Context) error
}

// Victim is a client process that a fault hits, such as a [Worker].
type Victim interface {
	Kill() error
	Suspend() error
	Resume() error
	// Send tells the process, as a time.Duration, how much to delay its round trips.
	Send(delay any) error
}

// ErrNoVictim means that a fault was skipped because no client process qualified for it.
var ErrNoVictim = errors.New("no suitable process was found")

// Inject carries out a plan and returns when all its faults are over. When ctx ends, it undoes what
// is there and begins nothing more. It calls notify at each change of an injection, one call at a
// time. clients may be nil if no fault hits a client, is paced, or is of the kinds Nodes or PlannedFailover.
// The error joins those of the injections.
func (b *Bed) Inject(ctx context.Context, plan []Injection, clients Clients, notify func(Injection)) error {
	run := &injector{bed: b, plan: plan, clients: clients, notify: notify, began: time.Now()}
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
		sharesServers := r.bed.spec.entangled() && r.plan[earlier].Fault.part() == "server" && i.Fault.part() == "server"
		// Faults that were planned one after the other must not overlap because one is late.
		precedes := len(i.Nodes) > 0 && len(r.plan[earlier].Nodes) > 0 && r.plan[earlier].Until <= i.From
		if sharesServers || r.plan[earlier].conflicts(i) || i.Paced && precedes {
			<-r.over[earlier]
		}
	}
	if i.Paced && len(i.Nodes) > 0 {
		r.clients.Ready(ctx)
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
	if err == nil {
		err = r.last(ctx, &i, reached)
	}
	reached(&i.Stopping)
	if !i.Fault.instant() {
		err = errors.Join(err, each(actions, undo))
	}
	// The next fault of these nodes must find them whole, unless there is none.
	if late := r.settle(ctx, i); ctx.Err() == nil {
		err = errors.Join(err, late)
	}
	return err
}

// settle waits until the shards are whole that an injection has reached.
func (r *injector) settle(ctx context.Context, i Injection) (err error) {
	if r.bed.spec.entangled() && len(i.Nodes) > 0 {
		return r.bed.Settle(ctx)
	}
	for _, s := range r.shards(i) {
		err = errors.Join(err, s.settle(ctx))
	}
	return err
}

// last returns when a fault that is in effect shall end. Meanwhile it records a failover.
func (r *injector) last(ctx context.Context, i *Injection, reached func(step *time.Time)) error {
	// The time that it took to kill the nodes does not count.
	length := cmp.Or(i.Fault.Length, math.MaxInt64)
	if i.Fault.Kind == Failover {
		length = time.Minute
	}
	lasting, cancel := context.WithTimeout(ctx, length)
	defer cancel()
	if shards := r.shards(*i); len(shards) > 0 && i.Fault.replacesMaster() {
		var replaced bool
		if i.Promoted, replaced = watchFailover(lasting, shards); replaced {
			reached(&i.Replaced)
		} else if i.Fault.Kind == Failover && ctx.Err() == nil {
			return fmt.Errorf("no new master was promoted within %v", length)
		}
	}
	if !i.Fault.instant() {
		<-lasting.Done()
	}
	return nil
}

// watchFailover returns when all shards have a new master, or ctx ends. promoted is the last time
// at which none had one; zero if that is still so.
func watchFailover(ctx context.Context, shards []*shard) (promoted time.Time, replaced bool) {
	promoted = time.Now()
	for probed := promoted; !slices.ContainsFunc(shards, func(s *shard) bool { return s.promoted(ctx) }); probed = time.Now() {
		promoted = probed
		if Sleep(ctx, probeInterval) != nil {
			return time.Time{}, false
		}
	}
	for slices.ContainsFunc(shards, func(s *shard) bool { return !s.replaced(ctx) }) {
		if Sleep(ctx, probeInterval) != nil {
			return promoted, false
		}
	}
	return promoted, true
}

// undo undoes an action, and tries twice: nothing else will.
func undo(ctx context.Context, a action) error {
	err := a.undo(ctx)
	if err != nil && Sleep(ctx, time.Second) == nil {
		err = a.undo(ctx)
	}
	return err
}

// shards returns the shards that an injection hits; none if the nodes have no replicas.
func (r *injector) shards(i Injection) (all []*shard) {
	for _, node := range i.Nodes {
		if s, ok := r.bed.nodes[node].backend.(*shard); ok {
			all = append(all, s)
		}
	}
	return all
}

// actions returns what to do. For a fault of a client it waits up to 2 s for one that fits.
func (r *injector) actions(ctx context.Context, i *Injection) (all []action, err error) {
	if i.Fault.Kind == Nodes { // it takes as long as it takes
		change := func(context.Context) error { return r.clients.Change(ctx, i.Nodes) }
		return []action{{inject: change}}, nil
	}
	if i.Fault.Kind == PlannedFailover { // it may wait for the Sentinels, before and afterwards
		return []action{{inject: func(context.Context) error { return r.clients.FailOver(ctx) }}}, nil
	}
	if r.bed.spec.has(Machines) && i.Fault.hitsMachine() {
		return r.bed.machineActions(ctx, i)
	}
	for _, node := range i.Nodes {
		all = append(all, nodeAction(r.bed.nodes[node], i.Fault))
	}
	if len(all) > 0 {
		return all, nil
	}
	var victim Victim
	late := poll(ctx, 2*time.Second, func() bool {
		victim, i.Client = r.clients.Find(ctx, i.Fault)
		return victim != nil
	})
	if late != nil {
		return nil, ErrNoVictim
	}
	return []action{victimAction(victim, i.Fault)}, nil
}
