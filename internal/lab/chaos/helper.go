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

// This file starts processes that clean up even if the run is killed with SIGKILL. They notice the end of
// the run when their standard input is closed. One of them, the janitor, removes containers and directories.

// Helper is a process that runs Config.Worker and, unlike a worker, outlives this one.
type Helper struct {
	*testbed.Pipe
	Cmd   *exec.Cmd
	Input io.Closer
}

// StartHelper starts a helper, which inherits files as descriptors 3 and up.
func (r *Run) StartHelper(task any, files ...*os.File) (*Helper, error) {
	cmd := r.Worker()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	cmd.ExtraFiles = files

	input, err1 := cmd.StdinPipe()
	output, err2 := cmd.StdoutPipe()
	err := errors.Join(err1, err2)
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("start a cleanup process: %w", err)
	}

	h := &Helper{Pipe: testbed.NewPipe(output, input), Cmd: cmd, Input: input}
	_ = h.Send(task) // if the helper has died, the next read reports it
	return h, nil
}

// StartJanitor starts the janitor. Call dismiss after the nodes have been removed.
func (r *Run) StartJanitor() (dismiss func(), err error) {
	if len(r.Existing.Addrs) > 0 || r.Nodes.Kind == testbed.Embedded {
		return func() {}, nil
	}
	h, err := r.StartHelper(struct{ Janitor bool }{true})
	if err != nil {
		return nil, err
	}
	return func() {
		_ = h.Cmd.Process.Kill()
		_ = h.Cmd.Wait()
	}, nil
}

// Sweep is the janitor. It removes what the run left behind once the run has died.
func Sweep(pipe *testbed.Pipe) error {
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
