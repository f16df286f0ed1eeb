package testbed

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// FaultKind is a type of fault.
type FaultKind string

const (
	Kill        FaultKind = "kill"         // SIGKILL, then a restart with its data or "empty"
	Pause       FaultKind = "pause"        // hangs with open connections
	Flush       FaultKind = "flush"        // deletes all keys
	Cut         FaultKind = "cut"          // connections are closed and refused, while the target keeps running
	BlackHole   FaultKind = "black-hole"   // all bytes are lost; connections stay open
	DropReplies FaultKind = "drop-replies" // requests arrive, replies are lost
	Slow        FaultKind = "slow"         // adds latency to a node's or a client's round trips
	ClockStep   FaultKind = "clock-step"   // steps the clock, and steps it back at the end
	ClockRate   FaultKind = "clock-rate"   // changes the clock's rate; the accumulated offset remains
	Nodes       FaultKind = "nodes"        // an operator sets the list of nodes; at 0s, the initial list

	// These require nodes with replicas, where Kill, Pause and Flush hit the master.
	KillReplica FaultKind = "kill-replica" // SIGKILL, then a restart
	Failover    FaultKind = "failover"     // an operator promotes a replica while the master is running
	Isolate     FaultKind = "isolate"      // the master reaches no other server; clients still reach it
	Move        FaultKind = "move"         // the node's slot moves to another shard, and back at the end

	// PlannedFailover runs redlock failover, and requires Sentinel.
	PlannedFailover FaultKind = "planned-failover"
)

// FaultForm describes the syntax of a fault, for error messages.
const FaultForm = "KIND:TARGET[:VALUE]@START[+LENGTH][/EVERY], such as kill:2@5s+3s"

// Fault is a fault that occurs once or repeatedly.
type Fault struct {
	Kind FaultKind
	// Target is a number of nodes ("2", "minority", "majority" or "all") or a particular node ("#3" or
	// "next"). For Nodes it is a range such as "1-3". It may also be "client", "holder" or "operator".
	Target string
	Value  string // such as "20ms" for Slow, "-2s" for ClockStep, "1.08" for ClockRate, or "empty" for Kill
	Start  time.Duration
	Length time.Duration // 0 means until the end of the run
	Every  time.Duration // interval between starts; 0 means once
	// Adaptive lets a fault that targets a holder follow the service's pace rather than the schedule. It
	// waits for the previous holder fault, and its victim may be a [Timekeeper] that overrides Length.
	Adaptive bool
}

// ParseFault parses a fault in the syntax of FaultForm.
func ParseFault(s string) (Fault, error) {
	f, err := parseFault(s)
	if err == nil {
		err = f.check()
	}
	if err != nil {
		return Fault{}, fmt.Errorf("fault %q: %w; the syntax is %s", s, err, FaultForm)
	}
	return f, nil
}

func parseFault(s string) (f Fault, err error) {
	what, when, ok := strings.Cut(s, "@")
	if !ok {
		return f, errors.New("missing @START")
	}
	kind, target, _ := strings.Cut(what, ":")
	f.Kind = FaultKind(kind)
	f.Target, f.Value, _ = strings.Cut(target, ":")

	read := func(text string, least time.Duration) time.Duration {
		d, bad := time.ParseDuration(text)
		if err == nil && (bad != nil || d < least) {
			err = fmt.Errorf("%q is not a duration such as 5s or 200ms", text)
		}
		return d
	}

	when, every, repeats := strings.Cut(when, "/")
	start, length, limited := strings.Cut(when, "+")
	f.Start = read(start, 0)
	if limited {
		f.Length = read(length, 1)
	}
	if repeats {
		f.Every = read(every, 1)
	}
	return f, err
}

// String returns the fault in the syntax of ParseFault.
func (f Fault) String() string {
	s := string(f.Kind) + ":" + f.Target
	if f.Value != "" {
		s += ":" + f.Value
	}
	s += "@" + f.Start.String()
	if f.Length > 0 {
		s += "+" + f.Length.String()
	}
	if f.Every > 0 {
		s += "/" + f.Every.String()
	}
	return s
}

// MarshalText implements encoding.TextMarshaler.
func (f Fault) MarshalText() ([]byte, error) { return []byte(f.String()), nil }

// check returns an error if the fault is invalid on any nodes.
func (f Fault) check() error {
	if err := f.checkValue(); err != nil {
		return err
	}

	client := f.HitsClient()
	slowed := f.Kind == Slow && f.Target == "client"
	cut := f.Kind == Cut && f.Target == "holder"
	stopped := f.Value == "" && (f.Kind == Pause || f.Kind == Kill)
	suitsClient := slowed || cut || stopped
	lastsUntilRepeated := !f.instant() && (f.Length == 0 || f.Length >= f.Every)

	switch {
	case client && !suitsClient:
		return errors.New("only pause, kill, cut:holder and slow:client can target a process")
	case f.instant() && f.Length > 0:
		return fmt.Errorf("%s:%s is instantaneous and takes no +LENGTH", f.Kind, f.Target)
	case f.Every > 0 && lastsUntilRepeated:
		return errors.New("a repeating fault needs a +LENGTH shorter than its /EVERY")
	case client:
		return nil
	}
	_, err := f.count(1)
	return err
}

// checkValue returns an error if the kind is unknown or lacks a required value.
func (f Fault) checkValue() error {
	switch f.Kind {
	case Kill:
		if f.Value != "" && f.Value != "empty" {
			return errors.New(`the only value that kill accepts is "empty"`)
		}
	case Slow, ClockStep:
		if d, _ := time.ParseDuration(f.Value); d == 0 || (f.Kind == Slow && d < 0) {
			return fmt.Errorf("%s needs a duration, as in %s:1:20ms@5s", f.Kind, f.Kind)
		}
	case ClockRate:
		if rate, _ := strconv.ParseFloat(f.Value, 64); !(rate > 0 && rate <= 100) {
			return errors.New("clock-rate needs a factor, as in clock-rate:1:1.08@5s")
		}
	case Pause, Flush, Cut, BlackHole, DropReplies, Nodes, KillReplica, Failover, PlannedFailover, Isolate, Move:
		if f.Value != "" {
			return fmt.Errorf("%s takes no value", f.Kind)
		}
	default:
		return fmt.Errorf("unknown fault %q", f.Kind)
	}
	return nil
}

// Configuration returns the deployment's nodes after a Nodes fault, numbered from 0.
func (f Fault) Configuration() (nodes []int) {
	var first, last int
	_, _ = fmt.Sscanf(f.Target, "%d-%d", &first, &last)
	isRange := first >= 1 && last <= 15 && f.Target == fmt.Sprintf("%d-%d", first, last)
	if f.Kind != Nodes || !isRange {
		return nil
	}
	for node := first; node <= last; node++ {
		nodes = append(nodes, node-1)
	}
	return nodes
}

// count returns how many of n nodes the fault hits.
func (f Fault) count(n int) (int, error) {
	if f.Kind == Nodes {
		if configured := f.Configuration(); configured != nil {
			return len(configured), nil
		}
		return 0, fmt.Errorf("unknown target %q: nodes needs a range within 1-15, as in nodes:1-3@5s", f.Target)
	}
	switch f.Target {
	case "minority":
		return (n - 1) / 2, nil
	case "majority":
		return n/2 + 1, nil
	case "all":
		return n, nil
	case "next":
		return 1, nil
	}

	number, certain := strings.CutPrefix(f.Target, "#")
	count, err := strconv.Atoi(number)
	if err != nil || count < 1 {
		return 0, fmt.Errorf("unknown target %q", f.Target)
	}
	if certain {
		count = 1
	}
	return count, nil
}

// HitsClient reports whether the fault hits a client process rather than nodes.
func (f Fault) HitsClient() bool {
	return f.Target == "client" || f.Target == "holder" || f.Target == "operator"
}

// instant reports whether the fault has nothing to undo. A killed client stays dead, and a new list of
// nodes or a new master remains.
func (f Fault) instant() bool {
	return slices.Contains([]FaultKind{Flush, Nodes, Failover, PlannedFailover}, f.Kind) || (f.Kind == Kill && f.HitsClient())
}

// OpenEnded reports whether the fault lasts until the end of the run.
func (f Fault) OpenEnded() bool { return f.Length == 0 && !f.instant() }

func (f Fault) needsReplicas() bool {
	return slices.Contains([]FaultKind{KillReplica, Failover, Isolate, Move}, f.Kind)
}

// replacesMaster reports whether a replica may be promoted because of the fault.
func (f Fault) replacesMaster() bool {
	return slices.Contains([]FaultKind{Kill, Pause, Failover, Isolate}, f.Kind)
}

// hitsMachine reports whether the fault affects all servers on a master's machine.
func (f Fault) hitsMachine() bool {
	return !f.HitsClient() && slices.Contains([]FaultKind{Kill, Pause, Isolate}, f.Kind)
}

// part names the part of a node that a fault changes, or "" if it hits a client. Faults on different
// parts can overlap.
func (f Fault) part() string {
	if f.HitsClient() {
		return ""
	}
	switch f.Kind {
	case Cut, BlackHole, DropReplies, Slow:
		return "link"
	case ClockStep, ClockRate:
		return "clock"
	case Nodes:
		return "list"
	}
	return "server"
}
