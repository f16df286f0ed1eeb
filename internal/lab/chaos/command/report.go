package command

import (
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file collects the results of a run with a command.

// Report is the result of a run with a command.
type Report struct {
	chaos.Report
	Tested *Tested `json:"tested,omitempty"`
}

// Tested describes the outcome of a user's command.
type Tested struct {
	Conclusion string         `json:"conclusion"`
	ExitCode   int            `json:"exit_code"`  // -1 if a signal killed it
	Terminated bool           `json:"terminated"` // the run sent it SIGTERM
	FirstLock  time.Duration  `json:"first_lock"` // 0 if it never locked
	Faults     int            `json:"faults"`     // that count as a test of the command
	Keys       []KeyKind      `json:"keys,omitempty"`
	Hits       []Hit          `json:"holder_faults,omitempty"`
	Locking    []history.Span `json:"-"`
	Output     []chaos.Line   `json:"-"` // the last lines
	Lines      int            `json:"lines"`
	Overlaps   int            `json:"stale_holders,omitempty"` // holds that overlapped a rival's
	Forgotten  []Forgotten    `json:"forgotten,omitempty"`
	// Succeeded is set if the command locked and reported success, and the run went as planned.
	Succeeded bool `json:"succeeded"`
	// Inapplicable is set if it succeeded, but is too short or lacks the tokens for these faults to test it.
	Inapplicable bool `json:"inapplicable,omitempty"`

	pid          int
	status       syscall.WaitStatus
	lastLines    []chaos.Line // those that the library did not log
	holderFaults bool         // the run includes some
	staleHolders bool         // the run allows them
}

// Forgotten is a key that was held far longer than usual, until the end, while others waited.
type Forgotten struct {
	Key    string        `json:"key"`
	Kind   string        `json:"kind"`
	Client int           `json:"client"`
	Held   time.Duration `json:"held"`
	Usual  time.Duration `json:"usual"`
}

func (f Forgotten) String() string {
	return fmt.Sprintf("Look for a forgotten Unlock: %s kept %s for %s while others waited, but it is usually held for %s.",
		chaos.ClientName(f.Client), chaos.Quote(f.Key), report.Short(f.Held), report.Short(f.Usual))
}

// KeyKind is what happened to the keys that differ only in their IDs.
type KeyKind struct {
	Pattern   string        `json:"pattern"`
	Selected  bool          `json:"selected"` // false if --key excludes it
	Locks     int           `json:"locks"`
	Typical   time.Duration `json:"typical_hold"` // 0 if no lock was released
	Longest   time.Duration `json:"longest_hold"`
	Faults    int           `json:"faults"`    // number of faults that hit a holder
	Takeovers int           `json:"takeovers"` // those of them that count
	// NeverReleased is set for another library's keys that only ever expired. Holder faults skip them.
	NeverReleased bool `json:"never_released,omitempty"`

	required bool // a run with holder faults cannot pass without testing it
}

// Hit is a fault that hit one of the command's holders.
type Hit struct {
	Fault   testbed.FaultKind `json:"fault"`
	At      time.Duration     `json:"at"`
	Key     string            `json:"key"`
	Kind    string            `json:"kind"`
	Client  int               `json:"client"`
	Process int               `json:"process,omitempty"`
	Effect  Effect            `json:"effect"`

	ttl        time.Duration
	untilRival time.Duration // how long after the start of the hold another client acquired the key
}

func (c *run) report(interrupted bool) (*Report, error) {
	t, h, activity := &c.result, c.History, c.tap.Activity()
	h.Faults, t.ExitCode = c.Injected(), t.status.ExitStatus()
	if !activity.FirstLock.IsZero() {
		t.FirstLock = activity.FirstLock.Sub(c.Start)
	}
	t.Locking = c.spans(c.tap.Locking())
	switch c.Nodes.Layout { // The tap cannot tell these layouts' nodes apart.
	case testbed.Sentinel:
		activity.Nodes = []int{0}
	case testbed.Cluster:
		activity.Nodes = []int{0, 1, 2}
	}
	kinds := c.tap.Kinds()
	t.Hits, t.Overlaps, t.Forgotten = c.hits(kinds), activity.Overlaps, c.forgotten()
	t.Keys = c.keyKinds(kinds, t.Hits)
	t.Faults = faultsWhileLocking(h.Faults, t.Locking, c.spans(c.tap.Holding()), activity.Nodes)
	for _, k := range t.Keys {
		t.Faults += k.Takeovers
	}
	connected := c.connected()
	e := evidence{
		Tested: t, fenced: activity.Fenced, injected: len(h.Faults) + t.Overlaps, troubles: h.Troubles, interrupted: interrupted,
		unhandled: c.unhandled, hasChildren: c.hasChildren, connected: connected, advice: c.connectionAdvice(connected),
		unreachable: c.unreachable && len(c.processes) == 0, patterns: c.Keys, exited: c.exited.Sub(c.Start),
		testsWaits: c.Preset.TestsWaits, outage: c.LongestOutage(c.exited.Sub(c.Start)), layout: c.Nodes.Layout,
		unplanned: len(c.Faults) == 0 && !t.staleHolders,
	}
	rep := &Report{Report: *c.NewReport(c.Now())}
	rep.Tested, rep.Verdict.Why = t, h.Troubles
	rep.Verdict.Results = []history.Result{}
	rep.Verdict.Outcome, t.Conclusion = e.conclude()
	t.Succeeded = e.succeeded()
	t.Inapplicable = t.Succeeded && rep.Verdict.Outcome == history.Unknown && e.inapplicable()
	for _, f := range t.Forgotten {
		t.Conclusion += " " + f.String()
	}
	rep.FirstLock, rep.Conclusion = t.FirstLock, t.Conclusion
	if rep.Verdict.Outcome != history.Unknown {
		rep.Conclusion += " " + Basis
	}
	if t.staleHolders {
		rep.Faults = append(rep.Faults, chaos.FaultCount{Fault: "stale holder", Times: t.Overlaps})
	}
	charts := []report.Block{rep.commandTimeline(c.tap.Holds())}
	return rep, c.Write(rep, rep.page(charts), charts)
}

func (c *run) spans(periods []tap.Period) (spans []history.Span) {
	for _, p := range periods {
		spans = append(spans, history.Span{From: p.From.Sub(c.Start), Until: p.Until.Sub(c.Start)})
	}
	return spans
}

func (c *run) forgotten() (all []Forgotten) {
	for _, f := range c.tap.Forgotten() {
		all = append(all, Forgotten{Key: f.Key, Kind: f.Kind, Client: f.Number, Held: f.Held, Usual: f.Usual})
	}
	return all
}

func (c *run) hits(kinds []tap.Kind) (hits []Hit) {
	typical := map[string]time.Duration{}
	for _, k := range kinds {
		if k.Selected {
			typical[k.Pattern] = k.Typical
		}
	}
	for _, s := range c.strikes {
		h := c.tap.Follow(s.hold)
		hit := Hit{Fault: s.fault.Kind, At: s.began.Sub(c.Start), Key: h.Key, Kind: h.Kind, Client: h.Number,
			Effect: s.effect(h, c.faultsStopped, c.exited), ttl: h.TTL}
		if hit.Fault == testbed.Cut && hit.Effect == TakenOver && !outlastsLease(h, c.tap.Successors(h), typical[h.Kind]) {
			hit.Effect = ShortWork
		}
		if s.process != nil {
			hit.Process = s.process.Pid
		}
		if !h.TakenOver.IsZero() {
			hit.untilRival = h.TakenOver.Sub(h.From)
		}
		hits = append(hits, hit)
	}
	return hits
}

func (c *run) keyKinds(locked []tap.Kind, hits []Hit) (kinds []KeyKind) {
	for _, k := range locked {
		kind := KeyKind{Pattern: k.Pattern, Selected: k.Selected, Locks: k.Locks, Typical: k.Typical, Longest: k.Longest,
			Faults: k.Overlaps, Takeovers: k.Overlaps, NeverReleased: k.NeverReleased}
		kind.required = !k.NeverReleased && (k.Repeated || k.Longest > c.MaxTTL)
		for _, h := range hits {
			if k.Selected && h.Kind == k.Pattern {
				kind.Faults++
				if h.Effect == TakenOver {
					kind.Takeovers++
				}
			}
		}
		kinds = append(kinds, kind)
	}
	return kinds
}

// isTooShort reports whether a kind went untested because its work is too short for a cut.
func (t *Tested) isTooShort(k KeyKind) bool {
	isShort := func(h Hit) bool { return h.Kind == k.Pattern && h.Effect == ShortWork }
	return k.Selected && k.Takeovers == 0 && slices.ContainsFunc(t.Hits, isShort)
}

// faultsWhileLocking counts the faults that affected one of the used nodes, which are numbered from 0,
// while the command was holding a lock. If a fault affected too many nodes for that, a request is enough.
func faultsWhileLocking(faults []history.Fault, locking, holding []history.Span, used []int) (n int) {
	for _, f := range faults {
		isUnused := func(node int) bool { return !slices.Contains(used, node-1) }
		affected := len(slices.DeleteFunc(slices.Clone(f.Nodes), isUnused))
		spans, from := holding, f.Active
		if 2*affectedDuring(f, faults, used) >= len(used) {
			// A client may stop sending requests as soon as it loses its quorum, before the fault is Active.
			spans, from = locking, f.Begin
		}
		// Recovered includes a grace period for the checks, during which the nodes are already healthy.
		overlaps := func(s history.Span) bool { return s.From < f.Recovered-chaos.Grace && s.Until >= from }
		if affected > 0 && slices.ContainsFunc(spans, overlaps) {
			n++
		}
	}
	return n
}

// affectedDuring counts the used nodes that are affected by f, or by a fault that overlaps it.
func affectedDuring(f history.Fault, faults []history.Fault, used []int) (n int) {
	for _, node := range used {
		affects := func(other history.Fault) bool {
			overlaps := max(f.Begin, other.Begin) < min(f.Recovered, other.Recovered)-chaos.Grace
			return overlaps && slices.Contains(other.Nodes, node+1)
		}
		if slices.Contains(f.Nodes, node+1) || slices.ContainsFunc(faults, affects) {
			n++
		}
	}
	return n
}
