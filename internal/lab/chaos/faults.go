package chaos

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file chooses the worker that a fault hits, and records the faults of a run.

// Find implements [testbed.Clients] for the built-in clients.
func (r *run) Find(_ context.Context, fault testbed.Fault) (testbed.Victim, string) {
	if w := r.findWorker(fault); w != nil {
		return w, w.Name
	}
	return nil, ""
}

// findWorker returns the operator, or the worker that the fault fits best. Workers of the first release
// cannot be slowed down, and only those of this revision can be cut off.
func (r *run) findWorker(fault testbed.Fault) *testbed.Worker {
	if fault.Target == "operator" {
		return r.operator.Load()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	var found *testbed.Worker
	best := unfit
	for _, i := range rand.Perm(len(r.workers)) {
		w := r.workers[i]
		unsupported := fault.Kind == testbed.Slow && r.version(i) == firstVersion || fault.Kind == testbed.Cut && r.other(i) != nil
		if r.hitWorkers[w.Name] || unsupported {
			continue
		}
		if fit := r.fit(fault, i+1); fit > best {
			found, best = w, fit
		}
	}
	if found != nil {
		r.hitWorkers[found.Name] = true
	}
	return found
}

// How suitable a process is as the target of a fault.
const (
	unfit = iota
	fits
	fitsBest
)

// fit returns how well a fault fits a process. A holder is a process with a long-lived lock on a shared
// key. For a kill, a reader is best, because the other readers continue while its lease expires. mu must
// be held.
func (r *run) fit(fault testbed.Fault, process int) int {
	if fault.Target != "holder" {
		return fits
	}
	fit := unfit
	for _, a := range r.holding {
		forLong := strings.HasPrefix(a.Keys[0], "long") || a.Keys[0] == "leader" || a.Spread
		if a.Process != process || !forLong {
			continue
		}
		if a.Shared && fault.Kind == testbed.Kill {
			return fitsBest
		}
		fit = fits
	}
	return fit
}

// inject records and announces the progress of an injection.
func (r *run) inject(i testbed.Injection) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if i.Started.IsZero() {
		why := i.Error
		if i.Fault.Target == "holder" {
			why = "no process was found holding a lock"
		}
		r.Notify(Event{At: r.now(), Text: fmt.Sprintf("skipped %s:%s: %s", i.Fault.Kind, i.Fault.Target, why)})
		return
	}
	over := !i.Over.IsZero()
	if i.Until < r.Duration {
		if i.Active.IsZero() {
			r.endingFaults++
		} else if over {
			r.endingFaults--
			ended := i.Over
			if r.Nodes.Layout != testbed.Independent { // clients lock while an old master rejoins
				ended = i.Stopping
			}
			if !i.Paced { // waiting for recovery must not prolong the run
				r.end = max(r.end, ended.Sub(r.start)+r.Duration-i.Until)
			}
		}
	}
	f := r.fault(i)
	r.faults[fmt.Sprint(i.Fault, i.From, i.Nodes, i.Client, i.Started.UnixNano())] = f
	if i.Fault.Kind == testbed.PlannedFailover && r.handoff.waits {
		i.Fault.Kind = testbed.Failover // For holders, it was an ordinary failover.
	}
	if over {
		r.history.Obstacles = append(r.history.Obstacles, obstaclesOf(i, f)...)
	}
	changes := i.Fault.Kind == testbed.Nodes
	text := faultText(&f)
	switch {
	case over && i.Error != "":
		text = i.Error
		r.history.Troubles = append(r.history.Troubles, text)
	case over:
		delay, _ := time.ParseDuration(i.Fault.Value)
		if i.Client != "" && (delay >= redlock.DefaultNodeTimeout || i.Fault.Kind == testbed.Cut) { // no node answered it in time
			stall := history.Span{From: f.Begin, Until: f.Recovered + grace}
			r.history.Stalls = append(r.history.Stalls, history.Stall{Process: f.Process, Span: stall})
		}
		if i.Client != "" && i.Fault.Kind == testbed.Kill {
			r.keysLeft = true // its keys expire
		} else {
			delete(r.hitWorkers, i.Client)
		}
		if i.Until == i.From && !changes {
			return // it was instantaneous
		}
		text = "end of " + text
	case i.Stopping.IsZero() && !i.Replaced.IsZero():
		r.Notify(Event{At: r.now(), Text: fmt.Sprintf("%s: new master after %s", Target(&f), report.Short(f.Failover))})
		return
	case !i.Stopping.IsZero() || i.Error != "" || i.Active.IsZero() != changes:
		return // a change of the nodes is announced when it begins, and other faults when they take effect
	default:
		text += holding(&f)
	}
	r.Notify(Event{At: r.now(), Text: text, Fault: &f, Over: over})
}

// fault returns the history record of an injection in its current state.
func (r *run) fault(i testbed.Injection) history.Fault {
	at := func(t time.Time) time.Duration {
		if t.IsZero() {
			return forever
		}
		return t.Sub(r.start)
	}
	f := history.Fault{Name: faultName(i.Fault), Begin: at(i.Started), Active: at(i.Active), Ending: at(i.Stopping), Recovered: at(i.Over)}
	effect := effects[i.Fault.Kind]
	hit, hitsCommand := i.Victim.(*strike)
	switch {
	case i.Fault.Kind == testbed.Nodes: // a membership change takes time, and is never undone
		f.Active = f.Begin
		return f
	case hitsCommand:
		if f.Client, f.Key = hit.hold.Number, hit.hold.Key; hit.process != nil {
			f.Process = hit.process.Pid
		}
		return f
	case i.Client != "":
		// Process 0 is the operator.
		f.Process = 1 + slices.IndexFunc(r.workers, func(w *testbed.Worker) bool { return w.Name == i.Client })
		return f
	}
	for _, n := range i.Nodes {
		f.Nodes = append(f.Nodes, n+1)
	}
	f.Tolerated = i.Error == "" && isSmallDelay(i.Fault)
	// The checks can tell whether a majority is down only if the list always contains all nodes.
	f.Down = effect.away && i.Error == "" && r.history.Nodes == len(r.nodes.Nodes())
	if i.Error != "" { // the nodes may or may not be down
		f.Name, f.Failed, f.Ending, f.Recovered = "failed "+f.Name, true, forever, forever
	} else if f.Recovered != forever {
		if f.Recovered += grace; effect.waits && !r.Plain {
			f.Recovered += r.wait()
		}
	}
	if i.Fault.Kind == testbed.PlannedFailover && i.Error == "" && !i.Active.IsZero() {
		return r.planned(f)
	}
	return r.withReplicas(f, i)
}

// isSmallDelay reports whether a fault adds so little latency that every round still finishes well
// within its timeout. Such a fault is not an outage, even if it hits all nodes.
func isSmallDelay(fault testbed.Fault) bool {
	delay, _ := time.ParseDuration(fault.Value)
	return fault.Kind == testbed.Slow && delay <= redlock.DefaultNodeTimeout/10
}

// sortedFaults returns the faults in the order in which they began. mu must be held, unless the run is
// over.
func (r *run) sortedFaults() []history.Fault {
	return slices.SortedFunc(maps.Values(r.faults), func(a, b history.Fault) int { return cmp.Compare(a.Begin, b.Begin) })
}
