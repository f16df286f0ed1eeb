package testbed

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Worker is another process of this program that performs one task. It dies when this process does.
//
// A worker reads its task with Receive, sends messages, and finishes when Receive returns an error. It
// exits with status 0, or explains its failure on standard error.
type Worker struct {
	Name string // used in errors, such as "process 2"
	*Pipe
	cmd    *exec.Cmd
	reap   func() // waits for the process to exit
	input  io.Closer
	stderr bytes.Buffer // read only after the process has exited
	killed atomic.Bool
	late   atomic.Bool // it did not exit after Stop
}

// StartWorker starts cmd, which is usually this executable with a hidden subcommand, and sends it its
// task. The caller must receive messages until there is an error, and then call Wait.
func StartWorker(name string, cmd *exec.Cmd, task any) (*Worker, error) {
	bind(cmd)
	w := &Worker{Name: name, cmd: cmd, reap: sync.OnceFunc(func() { _ = cmd.Wait() })}
	cmd.Stderr = &w.stderr
	cmd.WaitDelay = time.Second

	input, err1 := cmd.StdinPipe()
	output, err2 := cmd.StdoutPipe()
	err := errors.Join(err1, err2)
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", name, err)
	}

	w.input = input
	w.Pipe = NewPipe(output, input)
	_ = w.Send(task) // fails if it has already exited, and Wait then says why
	return w, nil
}

// WorkerTimeout is how long a worker may take to start or to exit.
const WorkerTimeout = 30 * time.Second

// StartWorkers starts one worker per task, named "process 1" and so on. It waits for each one's first
// message and then calls ready, which may start receiving from that worker. If one fails or ctx is done,
// it kills them all.
func StartWorkers[T any](ctx context.Context, tasks []T, command func(i int) *exec.Cmd, ready func(i int, w *Worker)) (all []*Worker, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, WorkerTimeout, fmt.Errorf("the processes are not ready after %v", WorkerTimeout))
	defer cancel()
	defer func() {
		if err != nil {
			KillWorkers(all)
		}
	}()

	for i, task := range tasks {
		w, err := StartWorker(fmt.Sprintf("process %d", i+1), command(i), task)
		if err != nil {
			return all, err
		}
		all = append(all, w)
	}

	started := all
	defer context.AfterFunc(ctx, func() { KillWorkers(started) })()
	for i, w := range started {
		if w.Receive(new(json.RawMessage)) != nil {
			return all, cmp.Or(w.Wait(), context.Cause(ctx))
		}
		ready(i, w)
	}
	return all, nil
}

// KillWorkers kills the workers and waits until they have exited.
func KillWorkers(all []*Worker) {
	for _, w := range all {
		_ = w.Kill()
		_ = w.Wait()
	}
}

// Stop closes the worker's input, which tells it to finish, and kills it after timeout.
func (w *Worker) Stop(timeout time.Duration) {
	w.input.Close()
	time.AfterFunc(timeout, func() { _ = w.terminate(&w.late) })
}

// Wait waits until the worker has exited, after which its messages can no longer be received. The error
// says why the worker failed. It is nil after Kill.
func (w *Worker) Wait() error {
	w.reap()
	if w.late.Load() {
		return fmt.Errorf("%s did not finish in time and was killed", w.Name)
	}
	if w.killed.Load() || w.Succeeded() {
		return nil
	}
	return fmt.Errorf("%s failed (%v): %s", w.Name, w.cmd.ProcessState, lastLine(w.stderr.String()))
}

// Succeeded reports whether the worker has completed its task. Call it after Wait.
func (w *Worker) Succeeded() bool { return w.cmd.ProcessState.Success() }

// Kill kills the worker and everything that it started.
func (w *Worker) Kill() error { return w.terminate(&w.killed) }

// terminate kills the worker and records why. It does nothing once the worker has exited, because its
// process ID may have been reused.
func (w *Worker) terminate(why *atomic.Bool) error {
	if w.cmd.Process.Signal(syscall.Signal(0)) != nil {
		return nil
	}
	why.Store(true)
	return killGroup(w.cmd)
}

// CutOff is the delay that tells a worker to drop its connections and refuse new ones, until it
// receives another delay.
const CutOff = time.Duration(-1)

// SetCut cuts the worker off from the nodes, or reconnects it.
func (w *Worker) SetCut(cut bool) error {
	if cut {
		return w.Send(CutOff)
	}
	_ = w.Send(time.Duration(0)) // fails after Stop
	return nil
}

// Suspend stops the process until Resume is called.
func (w *Worker) Suspend() error { return w.cmd.Process.Signal(syscall.SIGSTOP) }

// Resume resumes a suspended process, unless it has been killed.
func (w *Worker) Resume() error {
	if err := w.cmd.Process.Signal(syscall.SIGCONT); !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	return nil
}
