package command

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file contains the supervisor, a [chaos.Helper] that runs the user's command and kills everything
// that it started.

// task is the first message that a helper receives. The janitor's has no Args.
type task struct{ Args, Env []string }

// Work performs the task that a run sends through pipe, until the run closes it.
func Work(pipe *testbed.Pipe) error {
	var t task
	if err := pipe.Receive(&t); err != nil {
		return fmt.Errorf("receive the task: %w", err)
	}
	if len(t.Args) == 0 {
		return chaos.Sweep(pipe)
	}
	return supervise(pipe, t.Args, t.Env)
}

// exit is how the user's command ended. The supervisor sends it when no descendant is left.
type exit struct {
	Status syscall.WaitStatus
	Error  string // why the command could not be started
}

// supervise is the supervisor. It sends the command's process ID (0 if it did not start) and then an
// exit. It forwards the signals that it receives through pipe to the command's process group.
func supervise(pipe *testbed.Pipe, args, env []string) error {
	adoptOrphans()
	syscall.CloseOnExec(3)
	syscall.CloseOnExec(4)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env, cmd.SysProcAttr = env, supervised()
	cmd.Stdout, cmd.Stderr = os.NewFile(3, "stdout"), os.NewFile(4, "stderr")
	if err := cmd.Start(); err != nil {
		return errors.Join(pipe.Send(0), pipe.Send(exit{Error: err.Error()}))
	}
	pid := cmd.Process.Pid
	_ = pipe.Send(pid) // if the run has died, the loop below notices
	go func() {        // runs until this process exits
		for signal := syscall.Signal(0); pipe.Receive(&signal) == nil; {
			_ = syscall.Kill(-pid, signal)
		}
		_ = cmd.Process.Kill()
	}()
	var end exit
	for { // reap adopted orphans too
		reaped, err := syscall.Wait4(-1, &end.Status, 0, nil)
		if reaped == pid || err != nil && err != syscall.EINTR {
			break
		}
	}
	_ = syscall.Kill(-pid, syscall.SIGKILL)
	killDescendants()
	return pipe.Send(end)
}

// killDescendants kills and reaps all descendants of this process. It gives up after 5 s, because
// some may belong to another user.
func killDescendants() {
	self := os.Getpid()
	for deadline := time.Now().Add(5 * time.Second); time.Now().Before(deadline); {
		reaped, err := syscall.Wait4(-1, nil, syscall.WNOHANG, nil)
		if err == syscall.ECHILD {
			return
		}
		if reaped > 0 {
			continue
		}
		// Only children are killed, since their IDs cannot be reused before they are reaped. Their
		// own children are then adopted.
		for _, child := range processTable()[self] {
			_ = syscall.Kill(child.pid, syscall.SIGKILL)
		}
		time.Sleep(5 * time.Millisecond)
	}
}
