package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file contains the two processes that clean up even if the run is killed with SIGKILL. The janitor
// removes containers and directories. The supervisor runs the user's command and kills everything that
// it started. Both notice the end of the run when their standard input is closed.

// helper is a process that runs [Work] and, unlike a worker, outlives this one.
type helper struct {
	*testbed.Pipe
	cmd   *exec.Cmd
	input io.Closer
}

// startHelper starts a helper, which inherits files as descriptors 3 and up.
func (r *run) startHelper(t task, files ...*os.File) (*helper, error) {
	cmd := r.Worker()
	cmd.SysProcAttr, cmd.ExtraFiles = &syscall.SysProcAttr{Setsid: true}, files
	input, err1 := cmd.StdinPipe()
	output, err2 := cmd.StdoutPipe()
	err := errors.Join(err1, err2)
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("start a cleanup process: %w", err)
	}
	h := &helper{Pipe: testbed.NewPipe(output, input), cmd: cmd, input: input}
	_ = h.Send(t) // if the helper has died, the next read reports it
	return h, nil
}

// startJanitor starts the janitor. Call dismiss after the nodes have been removed.
func (r *run) startJanitor() (dismiss func(), err error) {
	if len(r.Existing.Addrs) > 0 || r.Nodes.Kind == testbed.Embedded {
		return func() {}, nil
	}
	h, err := r.startHelper(task{Janitor: true})
	if err != nil {
		return nil, err
	}
	return func() {
		_ = h.cmd.Process.Kill()
		_ = h.cmd.Wait()
	}, nil
}

// sweep is the janitor. It removes what the run left behind once the run has died.
func sweep(pipe *testbed.Pipe) error {
	_ = pipe.Receive(new(any))
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for range 3 { // the engine may still be creating containers that the run asked for
		_, _ = testbed.RemoveAbandonedContainers(ctx) // Clean tries again
		time.Sleep(500 * time.Millisecond)
	}
	_, err := testbed.Clean(ctx)
	return err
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
