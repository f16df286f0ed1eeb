package chaos

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file names faults, their targets and keys for people.

// faultName names a fault without its target, which [Target] describes. The exceptions are a list of
// nodes and the operator.
func faultName(f testbed.Fault) string {
	if f.Kind == testbed.Nodes || f.Target == "operator" {
		return string(f.Kind) + " " + f.Target
	}
	return strings.TrimSpace(string(f.Kind) + " " + f.Value)
}

// faultText describes a fault and its target.
func faultText(f *history.Fault) string {
	if f.Process == 0 && f.Client == 0 && f.Nodes == nil {
		return f.Name
	}
	return faultLabel(f) + ": " + Target(f)
}

// faultLabel returns a fault's name as people read it.
func faultLabel(f *history.Fault) string {
	return strings.Replace(f.Name, "kill empty", "kill and erase", 1)
}

// faultActions says what each kind of fault did.
var faultActions = map[testbed.FaultKind]string{
	testbed.Kill:            "killed TARGET",
	testbed.Pause:           "paused TARGET",
	testbed.Flush:           "erased TARGET",
	testbed.Cut:             "disconnected TARGET",
	testbed.BlackHole:       "dropped all traffic to TARGET",
	testbed.DropReplies:     "dropped replies from TARGET",
	testbed.Slow:            "slowed TARGET by VALUE",
	testbed.ClockStep:       "stepped the clock on TARGET by VALUE",
	testbed.ClockRate:       "ran the clock on TARGET at VALUE× speed",
	testbed.Nodes:           "switched to TARGET",
	testbed.KillReplica:     "killed a replica of TARGET",
	testbed.Failover:        "forced a failover of TARGET",
	testbed.Isolate:         "isolated the master of TARGET",
	testbed.Move:            "moved the slot of TARGET",
	testbed.PlannedFailover: "performed a planned failover",
}

var targetNames = map[string]string{
	"1": "one node", "next": "one node", "minority": "a minority of the nodes", "majority": "a majority of the nodes",
	"all": "all nodes", "holder": "a lock holder", "client": "a client", "operator": "the operator's process",
}

// faultAction turns a [FaultCount.Fault] such as kill:2@5s into words: "killed 2 nodes".
func faultAction(label string) string {
	what, _, _ := strings.Cut(label, "@")
	kind, rest, _ := strings.Cut(what, ":")
	target, value, _ := strings.Cut(rest, ":")

	action, known := faultActions[testbed.FaultKind(kind)]
	if !known { // A stale holder is not one of the testbed's faults.
		return "created a " + label
	}
	if value == "empty" {
		action = "killed and erased TARGET"
	}

	switch {
	case kind == string(testbed.Nodes):
		target = "nodes " + target
	case strings.HasPrefix(target, "#"):
		target = "node " + target[1:]
	default:
		target = cmp.Or(targetNames[target], target+" nodes")
	}
	return strings.NewReplacer("TARGET", target, "VALUE", value).Replace(action)
}

// Target names what a fault hits: "node 3", "nodes 1, 4" or "process 2".
func Target(f *history.Fault) string {
	numbers := strings.Trim(strings.ReplaceAll(fmt.Sprint(f.Nodes), " ", ", "), "[]")
	switch {
	case f.Client != 0 && f.Process != 0:
		return fmt.Sprintf("%s (%s)", ProcessName(f.Process), ClientName(f.Client))
	case f.Client != 0:
		return ClientName(f.Client)
	case f.Process != 0:
		return ProcessName(f.Process)
	case len(f.Nodes) == 1:
		return "node " + numbers
	}
	return "nodes " + numbers
}

// holding names the key of a fault's victim, as the end of a sentence about the fault.
func holding(f *history.Fault) string {
	if f.Key == "" {
		return ""
	}
	return ", which holds " + Quote(f.Key)
}

// ProcessName names a worker by its number, or another process by its ID.
func ProcessName(number int) string { return fmt.Sprintf("process %d", number) }

// ClientName names one of a command's clients.
func ClientName(number int) string { return fmt.Sprint("client ", number) }

// Quote makes a key safe and short enough to display.
func Quote(key string) string { return strconv.Quote(Shorten(key, 60)) }

// Shorten truncates text to limit characters.
func Shorten(text string, limit int) string {
	if runes := []rune(text); len(runes) > limit {
		return string(runes[:limit-1]) + "…"
	}
	return text
}
