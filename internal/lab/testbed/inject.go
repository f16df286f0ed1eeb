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

	"github.com/quorumlock/quorumlock/internal/timing"
)

// Injection is one occurrence of a fault on particular nodes or a client. It holds both the plan and
// what actually happened.
type Injection struct {
	Fault Fault         `json:"fault"`
	Nodes []int         `json:"nodes,omitempty"` // numbered from 0; empty for a client fault
	From  time.Duration `json:"from"`            // planned start, relative to the call to Inject
	Until time.Duration `json:"until"`
	// Paced delays a node fault until all earlier faults are over and [Clients.Ready] has returned.
	Paced bool `json:"-"`
	// KeepsGap counts the planned time since each earlier node fault from when locking resumed after it.
	KeepsGap bool `json:"-"`

	Client string `json:"client,omitempty"` // the name of the process that was hit
	Victim Victim `json:"-"`                // the process that the fault hit
	// These are when injecting began, the fault took effect, undoing began, and undoing ended. They are
	// zero until that step has happened.
	Started, Active, Stopping, Over time.Time
	// These are set if the fault may have caused a failover while it lasted. No replica was promoted before
	// Promoted. By Replaced, all servers except the old masters knew the new ones.
	Promoted time.Time `json:"promoted,omitzero"`
	Replaced time.Time `json:"replaced,omitzero"`

	Error string `json:"error,omitempty"`
}

// conflicts reports whether two injections change the same part of a node, or both change the list. A
// slot migration affects all nodes.
func (i Injection) conflicts(with Injection) bool {
	if i.Fault.part() != with.Fault.part() {
		return false
	}
	shared := func(node int) bool { return slices.Contains(with.Nodes, node) }
	moves := i.Fault.Kind == Move || with.Fault.Kind == Move
	return i.Fault.Kind == Nodes || moves || slices.ContainsFunc(i.Nodes, shared)
}

// keepsGapAfter reports whether i counts its start from the recovery after an earlier injection. Faults that
// are planned to overlap follow the same earlier ones, so they are postponed together. A change of the list
// of nodes has no planned length, and later faults are meant to hit it.
func (i Injection) keepsGapAfter(earlier Injection) bool {
	disruptsNodes := len(earlier.Nodes) > 0 && earlier.Fault.Kind != Nodes
	return i.KeepsGap && disruptsNodes && earlier.Until < i.From
}

// Clients are the processes that use the nodes.
type Clients interface {
	// Find returns a process that the fault can hit now, and its name. It returns nil if there is
	// none. The fault is always applied to the process that Find returns.
	Find(ctx context.Context, fault Fault) (v Victim, name string)
	// Ready blocks until the next fault may hit nodes, or ctx is done.
	Ready(ctx context.Context)
	// AwaitLocking blocks until locking works, as far as the faults in effect allow, or ctx is done. It
	// returns when the latest outage ended, or the zero time if none has.
	AwaitLocking(ctx context.Context) time.Time
	// Change sets the deployment's nodes, unless ctx is done first.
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
	// SetCut cuts the process off from all nodes, or reconnects it.
	SetCut(cut bool) error
}

// A Timekeeper is a Victim that decides how long a [Fault.Adaptive] fault lasts.
type Timekeeper interface {
	// AwaitEnd blocks until the fault may end, or ctx is done.
	AwaitEnd(ctx context.Context)
}

// ErrNoVictim means that a fault was skipped because no client process qualified for it.
var ErrNoVictim = errors.New("no suitable process was found")

// Inject executes a plan and returns when all its faults are over. If ctx is canceled, it undoes the
// active faults and starts no more. It calls notify, one call at a time, whenever an injection changes.
// clients may be nil unless a fault hits a client, is paced, keeps a gap, or is a Nodes or PlannedFailover
// fault. The plan must be in chronological order. The error joins those of the injections.
func (b *Bed) Inject(ctx context.Context, plan []Injection, clients Clients, notify func(Injection)) error {
	run := &injector{bed: b, plan: plan, clients: clients, notify: notify}
	began := b.now()
	for range plan {
		run.progress = append(run.progress, progress{over: make(chan struct{}), recovered: make(chan struct{})})
	}

	var all multierror.Group
	for n := range plan {
		// A long run plans thousands of injections, so each gets its goroutine only when it is due.
		if !timing.Sleep(ctx, plan[n].From-b.now().Sub(began)) {
			break
		}
		all.Go(func() error {
			err := run.play(ctx, n)
			close(run.progress[n].over)
			run.awaitRecovery(ctx, n)
			if err != nil {
				return fmt.Errorf("fault %s: %w", plan[n].Fault, err)
			}
			return nil
		})
	}
	return errors.Join(all.Wait().WrappedErrors()...)
}

type injector struct {
	bed      *Bed
	plan     []Injection
	progress []progress // one for each injection of the plan
	clients  Clients

	mu     sync.Mutex // held while notify runs
	notify func(Injection)
}

// progress is what later injections need to know about an earlier one.
type progress struct {
	over      chan struct{} // closed when the injection is over
	recovered chan struct{} // closed after that, when resumed is final
	resumed   time.Time     // when the fault had been undone and locking worked again
}

// play executes one injection, and reports each step.
func (r *injector) play(ctx context.Context, number int) (err error) {
	if !r.awaitTurn(ctx, number) {
		return nil
	}

	i := r.plan[number]
	reached := func(step *time.Time) {
		if err != nil {
			i.Error = err.Error()
		}
		*step = cmp.Or(*step, r.bed.now()) // watchFailover may have set it.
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
	r.progress[number].resumed = r.bed.now() // unless an outage outlasts it

	// The nodes must have recovered before the next fault, if there is one.
	if late := r.settle(ctx, i); ctx.Err() == nil {
		err = errors.Join(err, late)
	}
	return err
}

// awaitTurn waits until no earlier injection is in the way of one that is due. It returns false if ctx is done.
func (r *injector) awaitTurn(ctx context.Context, number int) bool {
	i := r.plan[number]
	for n, earlier := range r.plan[:number] {
		if i.keepsGapAfter(earlier) {
			<-r.progress[n].recovered
			timing.Sleep(ctx, i.From-earlier.Until-r.bed.now().Sub(r.progress[n].resumed))
		}
	}

	for n, earlier := range r.plan[:number] { // an earlier one may take longer than planned
		if r.mustFollow(i, earlier) {
			<-r.progress[n].over
		}
	}
	if i.Paced && len(i.Nodes) > 0 {
		r.clients.Ready(ctx)
	}
	return ctx.Err() == nil
}

// mustFollow reports whether i cannot begin until an earlier injection is over.
func (r *injector) mustFollow(i, earlier Injection) bool {
	sharesServers := r.bed.spec.entangled() && earlier.Fault.part() == "server" && i.Fault.part() == "server"
	bothAdaptive := i.Fault.Adaptive && earlier.Fault.Adaptive
	if sharesServers || bothAdaptive || earlier.conflicts(i) {
		return true
	}

	// Faults that were planned to run in sequence must not overlap just because one of them is late.
	bothHitNodes := len(i.Nodes) > 0 && len(earlier.Nodes) > 0
	return i.Paced && bothHitNodes && earlier.Until <= i.From
}

// awaitRecovery records when locking resumed after an injection, if a later one depends on that.
func (r *injector) awaitRecovery(ctx context.Context, number int) {
	p := &r.progress[number]
	defer close(p.recovered)

	follows := func(later Injection) bool { return later.keepsGapAfter(r.plan[number]) }
	if !slices.ContainsFunc(r.plan[number+1:], follows) {
		return
	}
	if outageEnded := r.clients.AwaitLocking(ctx); outageEnded.After(p.resumed) {
		p.resumed = outageEnded
	}
}

// settle waits until the shards that an injection affected have recovered.
func (r *injector) settle(ctx context.Context, i Injection) (err error) {
	if r.bed.spec.entangled() && len(i.Nodes) > 0 {
		return r.bed.Settle(ctx)
	}
	for _, s := range r.shards(i) {
		err = errors.Join(err, s.settle(ctx))
	}
	return err
}

// last waits until an active fault is due to end. Meanwhile, it records any failover.
func (r *injector) last(ctx context.Context, i *Injection, reached func(step *time.Time)) error {
	if victim, ok := i.Victim.(Timekeeper); ok && i.Fault.Adaptive && !i.Fault.instant() {
		victim.AwaitEnd(ctx)
		return nil
	}

	// The time spent killing the nodes does not count toward the fault's length.
	length := cmp.Or(i.Fault.Length, math.MaxInt64)
	if i.Fault.Kind == Failover {
		length = time.Minute
	}
	lasting, cancel := context.WithTimeout(ctx, length)
	defer cancel()

	if shards := r.shards(*i); len(shards) > 0 && i.Fault.replacesMaster() {
		if r.watchFailover(lasting, i, shards) {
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

// watchFailover sets i.Promoted, and reports whether all shards had a new master before ctx was done. It probes
// once more after that, because a failover may have happened while this process was paused.
func (r *injector) watchFailover(ctx context.Context, i *Injection, shards []*shard) (replaced bool) {
	probing := context.WithoutCancel(ctx)
	for i.Promoted = i.Active; ; timing.Sleep(ctx, probeInterval) {
		isLast := ctx.Err() != nil
		probed := r.bed.now()
		hasNoMaster := !slices.ContainsFunc(shards, func(s *shard) bool { return s.mayBePromoted(probing) })

		switch {
		case hasNoMaster && isLast:
			i.Promoted = time.Time{}
			i.Stopping = probed // The fault is not known to have had an effect after this.
			return false
		case hasNoMaster:
			i.Promoted = probed
		case !slices.ContainsFunc(shards, func(s *shard) bool { return !s.replaced(probing) }):
			return true
		case isLast:
			return false
		}
	}
}

// undo undoes an action. It tries twice, because nothing else will repair the node.
func undo(ctx context.Context, a action) error {
	err := a.undo(ctx)
	if err != nil && timing.Sleep(ctx, time.Second) {
		err = a.undo(ctx)
	}
	return err
}

// shards returns the shards that an injection targets, or none if the nodes have no replicas.
func (r *injector) shards(i Injection) (all []*shard) {
	for _, node := range i.Nodes {
		if s, ok := r.bed.nodes[node].backend.(*shard); ok {
			all = append(all, s)
		}
	}
	return all
}

// actions returns the actions of an injection. If the fault hits a client, it asks for a victim for at
// least 2 s.
func (r *injector) actions(ctx context.Context, i *Injection) (all []action, err error) {
	if i.Fault.Kind == Nodes { // it has no time limit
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

	late := poll(ctx, 2*time.Second, func() bool {
		i.Victim, i.Client = r.clients.Find(ctx, i.Fault)
		return i.Victim != nil
	})
	if late != nil {
		return nil, ErrNoVictim
	}
	return []action{victimAction(i.Victim, i.Fault)}, nil
}
