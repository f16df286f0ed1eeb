package testbed

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// FaultKind is what goes wrong.
type FaultKind string

const (
	Kill        FaultKind = "kill"         // by SIGKILL; then started again, with its data or "empty"
	Pause       FaultKind = "pause"        // hangs with open connections
	Flush       FaultKind = "flush"        // deletes all keys, at once
	Cut         FaultKind = "cut"          // connections are closed and refused; the node goes on
	BlackHole   FaultKind = "black-hole"   // all bytes are lost; connections stay open
	DropReplies FaultKind = "drop-replies" // requests arrive, replies are lost
	Slow        FaultKind = "slow"         // every round trip takes longer: to a node, or of a client
	ClockStep   FaultKind = "clock-step"   // forward or back, and set right at the end
	ClockRate   FaultKind = "clock-rate"   // too fast or slow; what it is off by then stays
	Nodes       FaultKind = "nodes"        // an operator makes these the nodes; at 0s: the first ones

	// These are for nodes with replicas, of which Kill, Pause and Flush hit the master.
	KillReplica FaultKind = "kill-replica" // by SIGKILL; then started again
	Failover    FaultKind = "failover"     // an operator has a replica promoted, while the master runs
	Isolate     FaultKind = "isolate"      // the master reaches no other server; clients still reach it
	Move        FaultKind = "move"         // the node's slot moves to another shard, and back at the end

	// PlannedFailover is what redlock failover does, and takes Sentinels.
	PlannedFailover FaultKind = "planned-failover"
)

// FaultForm is how a fault is written, for errors.
const FaultForm = "KIND:TARGET[:VALUE]@START[+LENGTH][/EVERY], such as kill:2@5s+3s"

// Fault is one thing that goes wrong, once or repeatedly.
type Fault struct {
	Kind FaultKind
	// Target is how many nodes: "2", "minority", "majority" or "all"; or which one: "#3" or "next".
	// For Nodes it is a list: "1-3". It may also be "client", "holder" or "operator".
	Target string
	Value  string // of Slow "20ms", ClockStep "-2s", ClockRate "1.08", Kill "empty" or nothing
	Start  time.Duration
	Length time.Duration // 0: until the end
	Every  time.Duration // from one start to the next; 0: once
}

// ParseFault reads a fault in the form of FaultForm.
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

// String is the fault as ParseFault reads it.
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

// check reports what is wrong with a fault, whatever the nodes are.
func (f Fault) check() error {
	if err := f.checkValue(); err != nil {
		return err
	}
	client := f.HitsClient()
	slowed := f.Kind == Slow && f.Target == "client"
	stopped := f.Value == "" && (f.Kind == Pause || f.Kind == Kill)
	lastsUntilRepeated := !f.instant() && (f.Length == 0 || f.Length >= f.Every)
	switch {
	case client && !slowed && !stopped:
		return errors.New("only pause, kill and slow:client can target a process")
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

// checkValue returns an error unless the kind is known, and has the value that it needs.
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

// Configuration returns the nodes that the deployment has after a fault of the kind Nodes, counted
// from 0.
func (f Fault) Configuration() (nodes []int) {
	var first, last int
	_, _ = fmt.Sscanf(f.Target, "%d-%d", &first, &last)
	if f.Kind != Nodes || first < 1 || last > 15 || f.Target != fmt.Sprintf("%d-%d", first, last) {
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

// instant reports whether there is nothing to undo: a client that was killed stays dead, and a list
// of nodes stays, as does a new master.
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

// hitsMachine reports whether the fault reaches all servers on the machine of a master.
func (f Fault) hitsMachine() bool {
	return !f.HitsClient() && slices.Contains([]FaultKind{Kill, Pause, Isolate}, f.Kind)
}

// part names the part of a node that a fault changes; "" if it hits a client. Faults of different
// parts can coincide.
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
