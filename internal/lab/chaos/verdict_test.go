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

// A fault tests nothing if the command locks only before it and after the nodes have recovered.
func TestOnlyFaultsDuringLockingCount(t *testing.T) {
	slow := []history.Fault{{Name: "slow", Nodes: []int{1}, Active: 1000 * ms, Ending: 2000 * ms, Recovered: 2000*ms + grace}}
	for at, want := range map[time.Duration]int{900 * ms: 0, 1500 * ms: 1, 2100 * ms: 0} {
		if got := faultsWhileLocking(slow, []history.Span{{From: at, Until: at}}); got != want {
			t.Errorf("a lock at %v: got %d faults, want %d", at, got, want)
		}
	}
}

// Many programs exit with status 1 on SIGTERM. That is not a failure if nothing was tested.
func TestTerminatedBeforeItsFirstLock(t *testing.T) {
	command := Tested{Terminated: true, ExitCode: 1}
	if outcome, why := command.conclude(&history.History{}, 0, false); outcome != history.Unknown {
		t.Errorf("got %s: %s", outcome, why)
	}
}

func TestManualListsThePresets(t *testing.T) {
	manual, err := os.ReadFile("../../../docs/chaos.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range Presets {
		cfg := Config{Preset: p, Nodes: testbed.Spec{Layout: p.Layout}, Args: []string{"true"}, Notify: func(Event) {}}
		applies := "yes"
		if c := (&commandRun{run: &run{Config: cfg}}); c.configure(time.Minute) != nil {
			applies = "no"
		}
		if row := fmt.Sprintf("| `%s` | %s | %s |", p.Name, p.About, applies); !strings.Contains(string(manual), row) {
			t.Errorf("docs/chaos.md is missing the row %s", row)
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
