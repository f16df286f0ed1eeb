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
	"github.com/quorumlock/quorumlock/internal/process"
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
	process.AdoptOrphans()
	syscall.CloseOnExec(3)
	syscall.CloseOnExec(4)

	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = env
	cmd.SysProcAttr = process.Tied(syscall.SysProcAttr{Setsid: true})
	cmd.Stdout, cmd.Stderr = os.NewFile(3, "stdout"), os.NewFile(4, "stderr")
	if err := cmd.Start(); err != nil {
		return errors.Join(pipe.Send(0), pipe.Send(exit{Error: err.Error()}))
	}

	pid := cmd.Process.Pid
	_ = pipe.Send(pid)                   // if the run has died, forwardSignals notices
	go forwardSignals(pipe, cmd.Process) // runs until this process exits

	end := exit{Status: reapUntil(pid)}
	_ = syscall.Kill(-pid, syscall.SIGKILL)
	killDescendants()
	return pipe.Send(end)
}

// forwardSignals sends the signals from pipe to the command's group, and kills the command when pipe is closed.
func forwardSignals(pipe *testbed.Pipe, command *os.Process) {
	var signal syscall.Signal
	for pipe.Receive(&signal) == nil {
		_ = syscall.Kill(-command.Pid, signal)
	}
	_ = command.Kill()
}

// reapUntil reaps children, including adopted orphans, until pid has exited. It returns that one's status.
func reapUntil(pid int) (status syscall.WaitStatus) {
	for {
		reaped, err := syscall.Wait4(-1, &status, 0, nil)
		failed := err != nil && err != syscall.EINTR
		if reaped == pid || failed {
			return status
		}
	}
}

// killDescendants kills and reaps all descendants of this process. It gives up after 5 s, because
// some may belong to another user.
func killDescendants() {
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
		for _, child := range process.Children(os.Getpid()) {
			_ = syscall.Kill(child, syscall.SIGKILL)
		}
		time.Sleep(5 * time.Millisecond)
	}
}
