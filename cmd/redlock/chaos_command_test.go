package main

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

// wantChaos runs redlock chaos in the root of the repository, and checks its exit code and output.
func wantChaos(t *testing.T, code int, says string, args ...string) {
	t.Helper()
	cmd := exec.Command("redlock", append([]string{"chaos", "--nodes", "embedded:3", "--out", t.TempDir()}, args...)...)
	cmd.Dir = "../.."
	out, _ := cmd.CombinedOutput()
	if got := cmd.ProcessState.ExitCode(); got != code || !strings.Contains(strings.Join(strings.Fields(string(out)), " "), says) {
		t.Errorf("%q: got exit code %d, want %d and %q in:\n%s", args, got, code, says, out)
	}
}

// The manual's example loses updates without fencing tokens, and passes with them.
func TestChaosExample(t *testing.T) {
	if testing.Short() {
		t.Skip("runs for seconds of real time")
	}
	commands := regexp.MustCompile(`(?m)^redlock chaos (paused-holder -- examples/.*)$`).FindAllStringSubmatch(read(t, "../../docs/chaos.md"), -1)
	if len(commands) != 2 {
		t.Fatalf("docs/chaos.md has the example commands %q, want two", commands)
	}
	for i, code := range []int{exitFail, exitPass} {
		t.Run("", func(t *testing.T) {
			t.Parallel()
			wantChaos(t, code, "increments succeeded", strings.Fields(commands[i][1])...)
		})
	}
}

func TestChaosCommandVerdicts(t *testing.T) {
	wantChaos(t, exitUnknown, "never took a lock", "--", "true")
	wantChaos(t, exitFail, "before it took a lock", "--", "false")
	wantChaos(t, exitUnknown, "no fault occurred", "--fault", "kill:1@5m", "--", "redlock", "run", "k", "--", "true")
	wantChaos(t, exitUnknown, "killed the command itself", "--fault", "kill:holder@0s/3s", "--", "redlock", "run", "k", "--", "sleep", "60")
	wantChaos(t, exitUnknown, "does not apply to a command", "election", "--", "true")
	wantChaos(t, exitUnknown, "does not apply to a command", "--fault", "kill:client@1s", "--", "true")
	wantChaos(t, exitUnknown, "missing command", "--")
}
