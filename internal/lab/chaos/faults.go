package chaos

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file records the faults of a run.

// Victim identifies the client that a fault hit, as in [history.Fault]. It is zero for a fault on nodes.
type Victim struct {
	Process, Client int
	Key             string
}

// Record records and announces the progress of an injection, and returns its history record.
func (r *Run) Record(i testbed.Injection, v Victim) (f history.Fault) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if i.Started.IsZero() {
		why := i.Error
		if i.Fault.Target == "holder" {
			why = "no process was found holding a lock"
		}
		r.announce(Event{At: r.Now(), Text: fmt.Sprintf("skipped %s:%s: %s", i.Fault.Kind, i.Fault.Target, why)})
		return f
	}

	f = r.fault(i, v)
	r.faults[fmt.Sprint(i.Fault, i.From, i.Nodes, i.Client, i.Started.UnixNano())] = f
	r.trackDown(i)

	switch {
	case !i.Over.IsZero():
		r.announceEnd(i, &f)
	case !i.Stopping.IsZero(): // Its end is announced once it has been undone.
	case !i.Replaced.IsZero():
		r.announce(Event{At: r.Now(), Text: fmt.Sprintf("%s: new master after %s", Target(&f), report.Short(f.Failover))})
	case i.Error == "" && isBeginning(i):
		r.ran[r.label(i.Fault)]++
		r.announce(Event{At: f.Begin, Text: faultText(&f) + holding(&f), Fault: &f})
	}
	return f
}

// isBeginning reports whether it is time to announce an injection. A change of the nodes is announced when
// it starts, and other faults when they take effect.
func isBeginning(i testbed.Injection) bool {
	if i.Fault.Kind == testbed.Nodes {
		return i.Active.IsZero()
	}
	return !i.Active.IsZero()
}

// announceEnd announces that an injection has been undone, or has failed. mu must be held.
func (r *Run) announceEnd(i testbed.Injection, f *history.Fault) {
	wasInstantaneous := i.Until == i.From && i.Fault.Kind != testbed.Nodes
	switch {
	case i.Error != "":
		r.History.Troubles = append(r.History.Troubles, i.Error)
		r.announce(Event{At: r.Now(), Text: i.Error, Fault: f, Over: true})
	case !wasInstantaneous:
		r.announce(Event{At: r.Now(), Text: "end of " + faultText(f), Fault: f, Over: true})
	}
}

// trackDown tells Down about an injection that begins or has been undone. mu must be held.
func (r *Run) trackDown(i testbed.Injection) {
	stopsNodes := i.Fault.Kind == testbed.Kill || i.Fault.Kind == testbed.Pause
	if r.Down == nil || !stopsNodes {
		return
	}
	for _, n := range i.Nodes {
		r.down[n] = i.Over.IsZero() || i.Error != ""
	}

	var names []string
	for n, addr := range r.nodeAddrs() {
		if r.down[n] {
			names = append(names, fmt.Sprintf("node %d (%s)", n+1, addr))
		}
	}
	r.Down(names)
}

// FaultCount says how often a planned fault took effect.
type FaultCount struct {
	Fault string `json:"fault"`
	Times int    `json:"times"`
}

// FaultCounts returns the planned faults in order, including those of the preset that did not fit the run.
func (r *Run) FaultCounts() []FaultCount {
	r.mu.Lock()
	defer r.mu.Unlock()

	var planned []testbed.Fault
	for _, text := range r.Preset.Faults {
		planned = append(planned, mustParse(text))
	}

	counts := []FaultCount{}
	for _, f := range append(planned, r.Faults...) {
		count := FaultCount{r.label(f), r.ran[r.label(f)]}
		isFirstList := f.Kind == testbed.Nodes && f.Start == 0
		if !isFirstList && !slices.Contains(counts, count) {
			counts = append(counts, count)
		}
	}
	return counts
}

// InjectedCustom returns the faults that have taken effect and are not the preset's.
func (r *Run) InjectedCustom() []testbed.Fault {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.custom), func(f testbed.Fault) bool { return r.ran[r.label(f)] == 0 })
}

// label returns a custom fault in full, and a preset's fault without its times, which the run adapts.
func (r *Run) label(f testbed.Fault) string {
	if slices.Contains(r.custom, f) {
		return f.String()
	}
	what, _, _ := strings.Cut(f.String(), "@")
	return what
}

// RecordFirstNodes records the list of nodes that the clients start with.
func (r *Run) RecordFirstNodes(list testbed.Fault) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.faults["first"] = history.Fault{Name: faultName(list)}
}

// CausesRestartWait reports whether the latest fault of this kind is followed by a restart wait.
func (r *Run) CausesRestartWait(kind testbed.FaultKind) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return effects[kind].waits || (kind == testbed.PlannedFailover && r.handoff.waits)
}

// fault returns the history record of an injection in its current state.
func (r *Run) fault(i testbed.Injection, v Victim) history.Fault {
	at := func(t time.Time) time.Duration {
		if t.IsZero() {
			return Forever
		}
		return t.Sub(r.Start)
	}
	f := history.Fault{
		Name:      faultName(i.Fault),
		Begin:     at(i.Started),
		Active:    at(i.Active),
		Ending:    at(i.Stopping),
		Recovered: at(i.Over),
	}

	switch {
	case i.Fault.Kind == testbed.Nodes: // a membership change takes time, and is never undone
		f.Active = f.Begin
	case i.Client != "":
		f.Process = v.Process
		f.Client = v.Client
		f.Key = v.Key
	default:
		f = r.onNodes(f, i)
	}
	return f
}

// onNodes completes the record of a fault on nodes.
func (r *Run) onNodes(f history.Fault, i testbed.Injection) history.Fault {
	for _, n := range i.Nodes {
		f.Nodes = append(f.Nodes, n+1)
	}

	if i.Error != "" { // the nodes may or may not be down
		f.Name = "failed " + f.Name
		f.Failed = true
		f.Ending = Forever
		f.Recovered = Forever
		return r.withReplicas(f, i)
	}

	effect := effects[i.Fault.Kind]
	f.Tolerated = isSmallDelay(i.Fault)
	// The checks can tell whether a majority is down only if the list always contains all nodes.
	f.Down = effect.away && r.History.Nodes == len(r.Bed.Nodes())
	if f.Recovered != Forever {
		f.Recovered += Grace
		if effect.waits && !r.Plain {
			f.Recovered += r.RestartWait()
		}
	}

	if i.Fault.Kind == testbed.PlannedFailover && !i.Active.IsZero() {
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

// Injected returns the faults so far, in the order in which they began.
func (r *Run) Injected() []history.Fault {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.SortedFunc(maps.Values(r.faults), byBegin)
}

// faultsAt is like Injected, but omits the faults that no longer affect a node's state. mu must be held.
func (r *Run) faultsAt(at time.Duration) (faults []history.Fault) {
	for _, f := range r.faults {
		if at < stateSpan(f).Until {
			faults = append(faults, f)
		}
	}
	slices.SortFunc(faults, byBegin)
	return faults
}

// stateSpan returns the period in which a fault determines the state of nodes. A change of the list is permanent.
func stateSpan(f history.Fault) history.Span {
	if strings.HasPrefix(f.Name, string(testbed.Nodes)+" ") {
		return history.Span{From: f.Begin, Until: Forever}
	}
	return history.Span{From: f.Begin, Until: f.Ending}
}

func byBegin(a, b history.Fault) int { return cmp.Compare(a.Begin, b.Begin) }
