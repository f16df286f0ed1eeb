package sim

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file waives checks of progress while one address is listed for two nodes. A call can then give up
// early, or a node can stay out until an operator acts; see docs/design/protocol.md. No check of safety is waived.

// stalled is like [simulation.broken], for a guarantee of progress.
func (w *simulation) stalled(format string, args ...any) {
	addr := w.addressListedTwice()
	if addr == "" {
		w.broken(format, args...)
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.tally.excuses) == 0 {
		w.tally.excuses = []string{fmt.Sprintf("%s is listed for two nodes: %s", addr, fmt.Sprintf(format, args...))}
	}
}

// progressChecks are the checks of a history that concern progress. They apply only between storms.
var progressChecks = []string{"availability", "recovery", "served", "shares"}

// recordProblem records a problem that a check has found in the finished history.
func (w *simulation) recordProblem(r history.Result, p history.Problem) {
	record := w.broken
	wasListedTwice := w.listedTwiceAt != 0 && p.At >= w.listedTwiceAt
	if wasListedTwice && slices.Contains(progressChecks, r.Name) {
		record = w.stalled
	}
	record("%s: %s: %s", r.Name, r.Promise, p.Text)
}

// addressListedTwice returns an address that a server lists for two nodes, or "" if there is none. Only
// addresses that have led to other servers can explain that state, so other simulations get no excuse.
func (w *simulation) addressListedTwice() string {
	if w.hostNames == nil {
		return ""
	}

	for _, n := range w.list() {
		stored, _ := w.master(n).Get(schema.NodesKey)
		_, list, _ := strings.Cut(stored, " ")
		var conf members.Configuration
		_ = json.Unmarshal([]byte(list), &conf) // An empty server lists nothing.

		isListed := make(map[string]bool)
		for _, member := range conf.Nodes {
			for _, addr := range member.Addrs {
				if isListed[addr] {
					return addr
				}
				isListed[addr] = true
			}
		}
	}
	return ""
}

// reportExcuses prints how many runs were excused. More than one in a hundred would leave too much untested,
// but a small batch may happen to contain a few.
func (total *tally) reportExcuses(t *testing.T, runs int) {
	t.Logf("%d of %d runs were excused from a check of progress", len(total.excuses), runs)
	if len(total.excuses) > 2+runs/100 {
		t.Error("too many runs were excused")
	}
}

// An address that is listed twice excuses a lack of progress from then on, and nothing else.
func TestExcuses(t *testing.T) {
	const once, twice = `x {"nodes":[{"addrs":["a"]},{"addrs":["b"]}]}`, `x {"nodes":[{"addrs":["a"]},{"addrs":["a","b"]}]}`
	const listedAt = 10
	for _, c := range []struct {
		list, check string
		problem     history.Problem
		isExcused   bool
	}{
		{twice, "recovery", history.Problem{At: listedAt}, true},
		{twice, "recovery", history.Problem{At: listedAt - 1}, false},
		{once, "recovery", history.Problem{At: listedAt}, false},
		{twice, "exclusion", history.Problem{At: listedAt}, false},
		{twice, "fences", history.Problem{At: listedAt}, false},
		{twice, "holders", history.Problem{At: listedAt}, false},
	} {
		inBubble(t, func(t *testing.T) {
			w := &simulation{t: t, listedTwiceAt: listedAt}
			w.nodes = append(w.nodes, w.newNode(0))
			w.given = w.nodes
			w.addSpares()
			_ = w.nodes[0].Set(schema.NodesKey, c.list)

			w.recordProblem(history.Result{Name: c.check}, c.problem)
			if w.failed() == c.isExcused || (len(w.tally.excuses) > 0) != c.isExcused {
				t.Errorf("%+v: got the problems %q and the excuses %q", c, w.tally.problems, w.tally.excuses)
			}
		})
	}
}
