package chaos

import (
	"errors"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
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
