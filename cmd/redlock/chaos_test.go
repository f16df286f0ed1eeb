package main

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/chaos/command"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// fits checks that no line is wider than a terminal of 80 columns.
func fits(t *testing.T, text string) {
	t.Helper()
	for line := range strings.Lines(text) {
		if n := utf8.RuneCountInString(strings.TrimRight(line, "\n")); n > 80 {
			t.Errorf("%d columns: %s", n, line)
		}
	}
}

// The demo narrates the clients' actions and the faults in plain words.
func TestStory(t *testing.T) {
	var out strings.Builder
	s := &story{out: &out, nodes: testbed.Spec{Kind: testbed.Process, Nodes: 5}}
	s.begin()
	kill := func(over bool, nodes ...int) chaos.Event {
		return chaos.Event{Over: over, Fault: &history.Fault{Name: "kill", Nodes: nodes}}
	}
	attempt := func(a history.Attempt) chaos.Event { return chaos.Event{At: time.Second, Attempt: &a} }
	for _, e := range []chaos.Event{
		{Text: "5 process nodes answer"},
		attempt(history.Attempt{Client: 1, Keys: []string{"orders/42"}, Fence: 7, Wait: true, Called: time.Second, Returned: 1001 * time.Millisecond}),
		kill(false, 1, 4),
		kill(false, 3),
		attempt(history.Attempt{Client: 2, Wait: true, Returned: time.Second, Error: "no quorum" + strings.Repeat(" (127.0.0.1:7101 refused)", 5)}),
		attempt(history.Attempt{Client: 5, Keys: []string{"leader"}, Wait: true, Ended: time.Second, Lost: true}),
		kill(true, 3),
	} {
		s.event(e)
	}
	fits(t, out.String())
	rest := out.String()
	for _, want := range []string{
		"All 5 nodes are up.\n", "ann acquired orders/42 in 1ms, fencing token 7\n",
		"Killing 2 nodes. 3 of 5 is still a majority", "nodes 1, 4 killed\n", "Killing one more node. 2 of 5 is not a majority",
		"ben gave up after 1s, with this error:\n", "dan was notified that the lock on leader is lost", "Restarting the nodes", "node 3 restarted\n",
	} {
		_, after, found := strings.Cut(rest, want)
		if !found {
			t.Fatalf("want %q after what is before it in:\n%s", want, out.String())
		}
		rest = after
	}
}

// A verdict fits on a terminal, with the first problems of each check and the number of the others.
func TestVerdictText(t *testing.T) {
	h := history.History{Nodes: 3, Searches: slices.Repeat([]history.Search{{Node: 1, Error: strings.Repeat("no answer ", 20)}}, 25)}
	text := verdictText(&chaos.Report{Verdict: h.Check(), Conclusion: "4 of 4 checks failed."}, palette{})
	fits(t, text)
	if !regexp.MustCompile("  FAIL  no key was left on any node +0\n        node 1 could not be searched: no answer").MatchString(text) ||
		!strings.Contains(text, "\n        and 22 more\n") || !strings.Contains(text, "\nFAIL  4 of 4 checks") {
		t.Errorf("got:\n%s", text)
	}
}

// The last JSON object is the verdict, although progress follows it. It is not a pass if the disk fills afterwards.
func TestVerdictStaysLast(t *testing.T) {
	for writeErr, want := range map[error][]history.Outcome{nil: {history.Pass}, chaos.ErrDiskFull: {history.Pass, history.Unknown}} {
		var stdout, stderr strings.Builder
		p := newRunPrinter(&stdout, &stderr, true)
		r := &command.Report{Report: chaos.Report{Verdict: history.Verdict{Outcome: history.Pass}}}
		p.verdict(r)
		p.event(chaos.Event{Text: "writing the report", Hint: true})
		r.Verdict.Outcome = want[len(want)-1] // as chaos.Run.Write leaves it
		err := p.finish(r, "dir", writeErr)

		var got []history.Outcome
		for line := range strings.Lines(stdout.String()) {
			var object struct{ Verdict history.Verdict }
			testutil.Must(t, json.Unmarshal([]byte(line), &object))
			got = append(got, object.Verdict.Outcome)
		}
		if !slices.Equal(got, want) || (err == nil) != (writeErr == nil) || stderr.Len() == 0 {
			t.Errorf("after %v: got %q and %v, with %q on stderr; want %q", writeErr, got, err, &stderr, want)
		}
	}
}
