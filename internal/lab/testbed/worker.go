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

// Worker is another process of this program, which does one task. It dies when this process does.
//
// A worker reads its task with Receive, sends messages, and finishes when Receive returns an error.
// It exits with 0, or says on standard error why it could not do its task.
type Worker struct {
	Name string // in errors: "process 2"
	*Pipe
	cmd    *exec.Cmd
	reap   func() // waits until the process has ended
	input  io.Closer
	stderr bytes.Buffer // to be read when the process has ended
	killed atomic.Bool
	late   atomic.Bool // it did not end after Stop
}

// StartWorker starts cmd, mostly this executable with a hidden command, and sends it its task. The
// caller receives messages until there is an error, and then calls Wait.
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
	_ = w.Send(task) // fails when it has ended already, and Wait tells why
	return w, nil
}

// WorkerTimeout is how long a worker may take to start, and to end.
const WorkerTimeout = 30 * time.Second

// StartWorkers starts "process 1" and so on, one for each task, and returns when each has sent a
// first message: that it is ready. Then it calls ready, which may listen to the worker. If one
// fails, or ctx ends, none is left.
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

// KillWorkers returns when all have ended.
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

// Wait returns when the worker has ended. What it has sent can no longer be received then. The
// error says why it did not do its task; it is nil after Kill.
func (w *Worker) Wait() error {
	w.reap()
	if w.late.Load() {
		return fmt.Errorf("%s did not finish in time and was killed", w.Name)
	}
	if w.killed.Load() || w.cmd.ProcessState.Success() {
		return nil
	}
	return fmt.Errorf("%s failed (%v): %s", w.Name, w.cmd.ProcessState, lastLine(w.stderr.String()))
}

// Kill ends the worker and all that it started.
func (w *Worker) Kill() error { return w.terminate(&w.killed) }

// terminate kills the worker, and records why. When it has ended, its process id may be another's.
func (w *Worker) terminate(why *atomic.Bool) error {
	if w.cmd.Process.Signal(syscall.Signal(0)) != nil {
		return nil
	}
	why.Store(true)
	return killGroup(w.cmd)
}

// Suspend stops the process, which does not notice, until Resume.
func (w *Worker) Suspend() error { return w.cmd.Process.Signal(syscall.SIGSTOP) }

// Resume lets a suspended process go on, unless it was killed meanwhile.
func (w *Worker) Resume() error {
	if err := w.cmd.Process.Signal(syscall.SIGCONT); !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	return nil
}
