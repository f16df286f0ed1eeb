package chaos

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

func TestTooFewSamplesAreInconclusive(t *testing.T) {
	h := &history.History{Nodes: 1, Searches: []history.Search{{Node: 1}}}
	if v := judge(h); v.Outcome != history.Unknown {
		t.Errorf("without samples: got %+v", v)
	}
	h.Searches[0].Keys = []string{"left"}
	if got := checksSummary(judge(h)); got != "1 of 4 checks failed." {
		t.Errorf("with a violation: got %q", got)
	}
}

func TestManualListsThePresets(t *testing.T) {
	for _, p := range Presets {
		cfg := Config{Preset: p, Nodes: testbed.Spec{Layout: p.Layout}, Args: []string{"true"}, Notify: func(Event) {}}
		page := "docs/chaos.md"
		if c := (&commandRun{run: &run{Config: cfg}}); c.configure(time.Minute) != nil {
			page = "docs/design/testing.md" // it needs the built-in clients
		}
		manual, err := os.ReadFile("../../../" + page)
		if row := fmt.Sprintf("| `%s` | %s |\n", p.Name, p.About); !strings.Contains(string(manual), row) {
			t.Errorf("%s is missing the row %s(error: %v)", page, row, err)
		}
	}
}

func TestOutagesAreMeasured(t *testing.T) {
	var a availability
	down := errors.New("down")
	for at, err := range []error{nil, down, nil, down, down, down, nil} {
		a.record(time.Duration(at), []string{"a"}, redlock.Health{Need: 1, Nodes: []redlock.NodeHealth{{Addr: "a", Err: err}}})
	}
	if got := a.longestOutage(10); got != 3 || a.observed(1, 4) != refusing || a.observed(1, 2) != up {
		t.Errorf("got a longest outage of %d in %+v", got, a)
	}
}

func TestOnlyDescendantsCanBeSignaled(t *testing.T) {
	var pids []int
	for range 2 {
		cmd := exec.CommandContext(t.Context(), "sleep", "60")
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = cmd.Wait() })
		pids = append(pids, cmd.Process.Pid)
	}
	if openDescendant(os.Getpid(), pids[0]) == nil {
		t.Error("got no handle for a child")
	}
	if openDescendant(pids[0], pids[1]) != nil || openDescendant(pids[0], pids[0]) != nil {
		t.Error("got a handle for a sibling, or for the root itself")
	}
}
