package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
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

// The example loses updates without fencing tokens, and passes with them.
func TestChaosExample(t *testing.T) {
	testutil.Long(t)

	commands := fromManual(t, `redlock chaos stale-holder -- (examples/.*)\nredlock chaos stale-holder -- (.*)`)
	for i, code := range []int{exitFail, exitPass} {
		for _, preset := range []string{"stale-holder", "paused-holder"} {
			t.Run(preset, func(t *testing.T) {
				if preset == "paused-holder" {
					testutil.Slow(t)
				}
				t.Parallel()
				line := preset + " -- " + commands[i]
				wantChaos(t, code, "increments succeeded", strings.Fields(line)...)
			})
		}
	}
}

// The example's script fails if one instance crashes, even though the counter is right.
func TestExampleScriptReportsACrash(t *testing.T) {
	dir := writeFiles(t, map[string]string{
		"go":      "#!/bin/sh\n" + `cp "$(dirname "$0")/service" "$5"`, // go -C DIR build -o FILE
		"service": "#!/bin/sh\n" + `echo wrote; echo 3 0 >"$2"; if mkdir "$2.first" 2>/dev/null; then exit "$3"; fi`,
	})
	for _, status := range []int{0, 2} {
		cmd := exec.Command("../../examples/counter/check.sh", fmt.Sprint(status))
		cmd.Env = append(os.Environ(), "PATH="+dir+":"+os.Getenv("PATH"))
		if out, _ := cmd.CombinedOutput(); cmd.ProcessState.ExitCode() != status {
			t.Errorf("got exit code %d, want %d:\n%s", cmd.ProcessState.ExitCode(), status, out)
		}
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
	wantChaos(t, exitUnknown, "--key applies only to a command", "paused-holder", "--key", "k")
	wantChaos(t, exitUnknown, "--key applies only to faults that target a holder", "--key", "k", "--", "true")
	wantChaos(t, exitUnknown, "--key is empty", "paused-holder", "--key", "", "--", "true")
	wantChaos(t, exitUnknown, "use rolling-restart", "kill-minority", "--nodes", "embedded:1", "--", "true")
	wantChaos(t, exitUnknown, "use rolling-restart", "kill-minority", "--nodes", "embedded:2", "--", "true")
	wantChaos(t, exitUnknown, "never took a lock", "--nodes", "embedded:2", "--", "true")
	wantChaos(t, exitUnknown, "never took a lock", "--nodes", "embedded:4", "--", "true")
	wantChaos(t, exitUnknown, "from 1 to 15, not 16", "--nodes", "embedded:16", "--", "true")
	wantChaos(t, exitUnknown, "docker run --rm --network host -e REDLOCK_ADDRS -e REDLOCK_MAX_TTL IMAGE", "--max-ttl", "4s", "--", "sleep", "1")
	wantChaos(t, exitUnknown, "pass --nodes 1", "--", "redlock", "status") // which connects, but does not lock
	wantChaos(t, exitUnknown, "require no Config.Replicas", "--", "env", "REDLOCK_REPLICAS=2", "redlock", "run", "k", "--", "true")
	wantChaos(t, exitUnknown, "no holds overlapped", "stale-holder", "--", "redlock", "run", "k", "--", "true")
	wantChaos(t, exitUnknown, "needs a command", "stale-holder")
	wantChaos(t, exitUnknown, "needs a command", "audit")
	wantChaos(t, exitUnknown, "want kill-minority, ", "audit", "--skip", "flap", "--", "true")
	wantChaos(t, exitUnknown, "--skip applies only", "--skip", "stale-holder", "--", "true")
	wantChaos(t, exitUnknown, `cannot skip "forgotten-unlock"`, "--skip", "unlocked-access,forgotten-unlock", "--", "true")
	wantChaos(t, exitUnknown, "--skip applies only to a command", "--skip", "unlocked-access")
	wantChaos(t, exitUnknown, "never took a lock", "--skip", "unlocked-access", "--skip", "unlocked-access", "--", "true")
	wantChaos(t, exitUnknown, "never took a lock", "--skip", "unseen-work", "--", "true")
	wantChaos(t, exitUnknown, "shows a crash", "audit", "--", "redlock", "run", "k", "--", "echo", "panic: nil map")
	wantChaos(t, exitFail, "fails without faults, so the audit stopped", "audit", "--", "false")
}

// A command that would run forever is stopped when its output can no longer be saved.
func TestChaosStopsWithoutRoomForOutput(t *testing.T) {
	const service = `trap 'exit 0' TERM; redlock run k -- true; seq 40000; while sleep 0.1; do :; done`
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "-c", `ulimit -f 512; exec "$@"`, "sh",
		"redlock", "chaos", "--nodes", "embedded:3", "--out", t.TempDir(), "--", "sh", "-c", service)
	out, _ := cmd.CombinedOutput()

	end := strings.Join(strings.Fields(string(out[max(0, len(out)-2000):])), " ")
	if code := cmd.ProcessState.ExitCode(); code != exitUnknown || !strings.Contains(end, "output could not be saved") {
		t.Errorf("got exit code %d after: %s", code, end)
	}
}

// A lock in another database is granted without a restart wait.
func TestChaosOnAnotherDatabase(t *testing.T) {
	needRedisServer(t)
	wantChaos(t, exitUnknown, "The command succeeded", "no-faults", "--nodes", "process:1",
		"--", "sh", "-c", "redlock run -a redis://$REDLOCK_ADDRS/15 k -- true")
}

// Chaos restores the user's node despite a second signal, and names it if a third makes it give up.
func TestChaosRestoresOwnNodes(t *testing.T) {
	needRedisServer(t)
	for _, givesUp := range []bool{false, true} {
		t.Run(fmt.Sprint("gives up: ", givesUp), func(t *testing.T) {
			t.Parallel()
			bed, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Process, Nodes: 1})
			if err != nil {
				t.Fatal(err)
			}
			defer bed.Close()
			// The test kills and starts the node itself, when the commands ask for it.
			dir, server := t.TempDir(), bed.Nodes()[0]
			r := startChaos(t, dir,
				"redlock chaos --max-ttl 2s --duration 5m --fault kill:1@0s --kill-cmd 'touch kill' --start-cmd 'touch start' --addr "+server.Addr())
			obey := func(file string, do func(context.Context) error) {
				for deadline := time.Now().Add(time.Minute); os.Remove(filepath.Join(dir, file)) != nil; time.Sleep(20 * time.Millisecond) {
					if time.Now().After(deadline) {
						t.Fatalf("chaos did not run the %s command", file)
					}
				}
				if err := do(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			interrupt := func(says string) {
				time.Sleep(250 * time.Millisecond) // signals in quick succession count as one
				_ = r.Process.Signal(syscall.SIGTERM)
				r.await(says + " node 1")
			}
			obey("kill", server.Kill)
			r.await("kill: node 1")
			interrupt("restoring")
			interrupt("still restoring")
			if givesUp {
				interrupt("you must restart or unpause")
				r.wantExit(128+int(syscall.SIGTERM), server.Addr())
				return
			}
			obey("start", func(ctx context.Context) error { return server.Start(ctx, testbed.Keep) })
			r.await("end of kill")
			r.await("rerun")
			if strings.Contains(r.seen, "is not granting locks") {
				t.Errorf("the restored node is reported as down:\n%s", r.seen)
			}
			_ = r.Wait()
		})
	}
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
	testutil.Long(t)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // in case an awaited line never comes
	t.Cleanup(cancel)
	r := &chaosRun{Cmd: exec.CommandContext(ctx, "sh", "-c", "exec "+line), t: t}
	r.Dir, r.Env = dir, append(os.Environ(), "TMPDIR="+dir+"/tmp", "DOCKER_HOST=unix://"+dir+"/none.sock")
	pipe, err := r.StdoutPipe()
	r.Stderr, r.output = r.Stdout, bufio.NewScanner(pipe)
	if err := errors.Join(err, os.MkdirAll(dir+"/tmp", 0o700), r.Start()); err != nil {
		t.Fatal(err)
	}
	return r
}

// await reads the output up to a line that contains text, and returns that line.
func (r *chaosRun) await(text string) string {
	r.t.Helper()
	for r.output.Scan() {
		r.seen += r.output.Text() + "\n"
		if strings.Contains(r.output.Text(), text) {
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

// A service that runs until it is terminated passes if it exits with status 0 on SIGTERM.
func TestChaosDuration(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	r := startChaos(t, t.TempDir(), `redlock chaos --nodes embedded:3 --duration 2s -- sh -c 'trap "exit 0" TERM; redlock run k -- sleep 300'`)
	r.await("end of kill: node")
	r.await("sending SIGTERM")
	r.wantExit(exitPass, "1 fault")
}

// The verdict comes from the service, and from what its wrapper does afterwards.
func TestChaosBehindWrappers(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const source = `package main
import ("os"; "os/exec"; "os/signal"; "strconv"; "syscall")
func main() {
	stop := make(chan os.Signal, 1)
	status, err := strconv.Atoi(os.Args[1])
	if err == nil {
		signal.Notify(stop, syscall.SIGTERM)
	}
	go exec.Command("redlock", "run", "k", "--", "sleep", "300").Run()
	<-stop
	os.Exit(status)
}`
	for _, c := range []struct {
		command string
		code    int
		says    string
	}{
		{"go run main.go 0", exitPass, "1 fault"},
		{"make", exitPass, "1 fault"},
		{"sh -c 'go run main.go 0; true'", exitPass, "1 fault"},
		{"sh -c 'go run main.go 0; exit 3'", exitFail, "exit status 3"}, // a check that runs afterwards
		{"go run main.go 1", exitFail, "exit status 1"},
		{"go run main.go unhandled", exitUnknown, "exit with status 0 on SIGTERM"},
	} {
		t.Run(c.command, func(t *testing.T) {
			t.Parallel()
			if runtime.GOOS != "linux" && (c.code == exitUnknown || strings.HasPrefix(c.command, "sh ")) {
				t.Skip("only Linux shows which processes handle SIGTERM")
			}
			dir := writeFiles(t, map[string]string{"main.go": source, "Makefile": "all:\n\tgo run main.go 0\n"})
			startChaos(t, dir, "redlock chaos --nodes embedded:3 --duration 2s -- "+c.command).wantExit(c.code, c.says)
		})
	}
}

// writeFiles returns a new directory that contains the files.
func writeFiles(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// A holder fault that did not do what it is for makes the run inconclusive, and the verdict says why.
func TestChaosHolderVerdicts(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	// A script continues past untilEvent once the run has printed the case's event.
	const holder, untilEvent = `redlock run a -- sleep 300 & `, `until [ -e done ]; do sleep 0.1; done; sleep 0.5; `
	const rivals = holder + holder
	for name, c := range map[string]struct {
		flags, script, event string
		code                 int
		says                 string
	}{
		"no rival":      {"paused-holder", holder + untilEvent, "end of pause", exitUnknown, "Run at least two instances"},
		"cut short":     {"--fault pause:holder@0s+5m", rivals + untilEvent, "pause: process", exitUnknown, "the run ended during the fault"},
		"too brief":     {"--fault cut:holder@0s+100ms", rivals + untilEvent, "end of cut", exitUnknown, "Make its +LENGTH longer"},
		"untested kind": {"--fault cut:holder@0s+5s", rivals + untilEvent + "redlock run b -- sleep 3", "end of cut", exitUnknown, `"b" went untested`},
		"narrowed":      {"--fault cut:holder@0s+5s --key a", rivals + untilEvent + "redlock run b -- sleep 3", "end of cut", exitPass, "1 fault"},
		"no such key":   {"paused-holder --key c", holder + untilEvent, "first lock", exitUnknown, `no key matches --key "c". The command locked "a"`},
		"waited for": {"--fault kill:holder@0s", "redlock run a -- sleep 300 || exit",
			"kill: process", exitUnknown, "a process that the command was waiting for"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			r := startChaos(t, dir, "redlock chaos --nodes embedded:3 "+c.flags+" -- sh -c '"+c.script+"'")
			r.await(c.event)
			if err := os.WriteFile(dir+"/done", nil, 0o600); err != nil {
				t.Fatal(err)
			}
			r.wantExit(c.code, c.says)
		})
	}
}

// The holder is also found behind the proxies of servers with replicas.
func TestChaosPausesHolderWithReplicas(t *testing.T) {
	testutil.Slow(t)
	for _, layout := range []string{"sentinel", "cluster"} {
		t.Run(layout, func(t *testing.T) {
			t.Parallel()
			r := startChaos(t, t.TempDir(), "redlock chaos paused-holder --nodes process:"+layout+" -- redlock run k -- sleep 60")
			r.await(`holds "k"`)
			r.wantExit(exitFail, "exit status 76") // the lease was lost
		})
	}
}

// Plain mode is recognized behind the proxies of servers with replicas, by following the verdict's advice.
func TestChaosPlainWithReplicas(t *testing.T) {
	testutil.Slow(t)
	const rivals = ` sh -c 'for _ in 1 2; do redlock run --plain --ttl 3s k -- sleep 6 & done; wait'`
	for _, layout := range []string{"sentinel", "cluster"} {
		t.Run(layout, func(t *testing.T) {
			t.Parallel()
			line := "redlock chaos isolated-holder --nodes process:" + layout + " --"
			startChaos(t, t.TempDir(), line+rivals).wantExit(exitUnknown, "unset $REDLOCK_REPLICAS")
			startChaos(t, t.TempDir(), line+" env -u REDLOCK_REPLICAS"+rivals).wantExit(exitPass, "with a TTL of 3s")
		})
	}
}

// A holder that the command did not start is left alone, even if it uses the same proxies.
func TestChaosSparesOtherProcesses(t *testing.T) {
	testutil.Slow(t)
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
