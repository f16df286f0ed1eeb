package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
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

// chaosRun is a run of redlock chaos in the background.
type chaosRun struct {
	*exec.Cmd
	t      *testing.T
	output *bufio.Scanner
	seen   string // the output so far
}

// startChaos runs a shell command line in dir, without Docker and with dir/tmp as its TMPDIR.
func startChaos(t *testing.T, dir, line string) *chaosRun {
	t.Helper()
	if testing.Short() {
		t.Skip("runs for seconds of real time")
	}
	r := &chaosRun{Cmd: exec.CommandContext(t.Context(), "sh", "-c", "exec "+line), t: t}
	r.Dir, r.Env = dir, append(os.Environ(), "TMPDIR="+dir+"/tmp", "DOCKER_HOST=unix://"+dir+"/none.sock")
	pipe, err := r.StdoutPipe()
	r.Stderr, r.output = r.Stdout, bufio.NewScanner(pipe)
	if err := errors.Join(err, os.Mkdir(dir+"/tmp", 0o700), r.Start()); err != nil {
		t.Fatal(err)
	}
	return r
}

// await reads the output up to a line that contains text, and returns that line.
func (r *chaosRun) await(text string) string {
	r.t.Helper()
	for r.output.Scan() {
		if r.seen += r.output.Text() + "\n"; strings.Contains(r.output.Text(), text) {
			return r.output.Text()
		}
	}
	r.t.Fatalf("got no %q in:\n%s", text, r.seen)
	return ""
}

// wantExit waits for the run to end, and checks its exit code and output.
func (r *chaosRun) wantExit(code int, says string) {
	r.t.Helper()
	for r.output.Scan() {
		r.seen += r.output.Text() + "\n"
	}
	_ = r.Wait()
	if got := r.ProcessState.ExitCode(); got != code || !strings.Contains(strings.Join(strings.Fields(r.seen), " "), says) {
		r.t.Errorf("got exit code %d, want %d and %q in:\n%s", got, code, says, r.seen)
	}
}

// The manual's CI steps pass on a module whose test takes a lock, and upload the report.
func TestChaosInCI(t *testing.T) {
	t.Parallel()
	steps := regexp.MustCompile(`(?s)- run: (redlock chaos .*?)\n.*? path: (\S+)`).FindStringSubmatch(read(t, "../../docs/chaos.md"))
	if steps == nil {
		t.Fatal("docs/chaos.md has no CI steps")
	}
	dir := t.TempDir()
	const test = `package service
import ("os/exec"; "testing")
func TestJob(t *testing.T) {
	if out, err := exec.Command("sh", "-c", "for _ in 1 2 3 4; do redlock run job -- sleep 0.4 || exit; done").CombinedOutput(); err != nil {
		t.Fatal(err, string(out))
	}
}`
	if err := errors.Join(os.WriteFile(dir+"/go.mod", []byte("module service\n"), 0o600), os.WriteFile(dir+"/job_test.go", []byte(test), 0o600)); err != nil {
		t.Fatal(err)
	}
	startChaos(t, dir, "env GOWORK=off "+steps[1]).wantExit(exitPass, "ok service")
	if pages, _ := filepath.Glob(filepath.Join(dir, steps[2], "index.html")); len(pages) != 1 {
		t.Errorf("%s contains the reports %q, want one", steps[2], pages)
	}
}

// A service that runs until it is terminated passes if it exits with status 0 on SIGTERM.
func TestChaosDuration(t *testing.T) {
	t.Parallel()
	r := startChaos(t, t.TempDir(), `redlock chaos --nodes embedded:3 --duration 2s -- sh -c 'trap "exit 0" TERM; redlock run k -- sleep 300'`)
	r.await("end of kill: node")
	r.await("sending SIGTERM")
	r.wantExit(exitPass, "1 fault")
}

// The holder is also found behind the proxies of servers with replicas.
func TestChaosPausesHolderWithReplicas(t *testing.T) {
	for _, layout := range []string{"sentinel", "cluster"} {
		t.Run(layout, func(t *testing.T) {
			t.Parallel()
			r := startChaos(t, t.TempDir(), "redlock chaos paused-holder --nodes process:"+layout+" -- redlock run k -- sleep 60")
			r.await(`holds "k"`)
			r.wantExit(exitFail, "exit status 76") // the lease was lost
		})
	}
}

// A holder that the command did not start is left alone, even if it uses the same proxies.
func TestChaosSparesOtherProcesses(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	r := startChaos(t, dir, `redlock chaos --nodes embedded:3 --fault kill:holder@0s --fault pause:holder@0s+1s -- `+
		`sh -c 'echo REDLOCK_ADDRS=$REDLOCK_ADDRS; until [ -e done ]; do sleep 0.1; done'`)
	other := exec.Command("redlock", "run", "k", "--", "cat")
	other.Env = append(os.Environ(), r.await("REDLOCK_ADDRS="))
	input, err := other.StdinPipe()
	if err := errors.Join(err, other.Start()); err != nil {
		t.Fatal(err)
	}
	r.await("skipped")
	if err := errors.Join(input.Close(), other.Wait()); err != nil {
		t.Errorf("the other holder: %v", err)
	}
	if err := os.WriteFile(dir+"/done", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	r.wantExit(exitUnknown, "none of the command's own processes held a lock")
}

// Neither Ctrl-C nor a crash leaves anything behind: no node, no paused holder, no daemon, no file.
func TestChaosCleansUp(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux lets chaos find daemons")
	}
	for signal, code := range map[syscall.Signal]int{syscall.SIGINT: exitUnknown, syscall.SIGKILL: -1} {
		t.Run(signal.String(), func(t *testing.T) {
			t.Parallel()
			dir, _ := filepath.EvalSymlinks(t.TempDir())
			r := startChaos(t, dir, `redlock chaos --nodes process:3 --fault pause:holder@0s+30s -- sh -c '(setsid sleep 300 &); redlock run k -- sleep 300'`)
			r.await("pause: process")
			if err := r.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			r.wantExit(code, "")
			for deadline := time.Now().Add(30 * time.Second); len(leftIn(dir)) > 0; time.Sleep(100 * time.Millisecond) {
				if time.Now().After(deadline) {
					t.Fatalf("left behind: %q", leftIn(dir))
				}
			}
		})
	}
}

// leftIn returns the files in dir/tmp and the processes whose working directory is under dir.
func leftIn(dir string) []string {
	left, _ := filepath.Glob(dir + "/tmp/*")
	links, _ := filepath.Glob("/proc/[0-9]*/cwd")
	for _, link := range links {
		if cwd, _ := os.Readlink(link); strings.HasPrefix(cwd+"/", dir+"/") {
			left = append(left, filepath.Dir(link))
		}
	}
	return left
}

// The built-in clients exit with 1 if a check has too few samples, as in every release. Other
// inconclusive runs exit with 2.
func TestChaosInconclusiveExitCodes(t *testing.T) {
	untested := []history.Result{{Outcome: history.Unknown}}
	for _, c := range []struct {
		verdict history.Verdict
		code    int
	}{
		{history.Verdict{Results: untested}, exitFail},
		{history.Verdict{Results: untested, Why: []string{"the run was interrupted"}}, exitUnknown},
		{history.Verdict{}, exitUnknown}, // a command has no checks
	} {
		c.verdict.Outcome = history.Unknown
		if got, _ := errors.AsType[*exitError](verdictEnding(c.verdict, nil)); got == nil || got.code != c.code {
			t.Errorf("%+v: got %#v, want exit code %d", c.verdict, got, c.code)
		}
	}
}

// The command that repeats a run fits a terminal, and a shell reads the same arguments from it.
func TestRerunText(t *testing.T) {
	command := "redlock chaos" + strings.Repeat(" --fault kill:2@2s+2s", 7) + ` -- sh -c 'echo '\''a  b'\''; sleep 1; echo and some more words' ''`
	text := rerunText(command)
	fits(t, text)
	arguments := func(line string) string {
		out, err := exec.Command("sh", "-c", "printf '[%s]' "+line).Output()
		return fmt.Sprint(string(out), err)
	}
	if got, want := arguments(text), arguments("rerun "+command); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
