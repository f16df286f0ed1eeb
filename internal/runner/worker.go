package runner

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/redlock"
)

// worker is what a run of [Spread] has beyond one of [Run]. A worker has no standard input, and may
// have to end while its lease goes on.
type worker struct {
	line  string // of the list
	label string // begins the messages of its watchdog

	signals   chan os.Signal // for the worker
	handOver  chan struct{}  // closed when the worker is to get the signal that asks it to end
	graceOver chan struct{}  // closed when it is to get SIGKILL
}

func (r *run) isWorker() bool { return r.worker.line != "" }

// pass queues a signal for the worker, or drops it if the queue is full.
func (w *worker) pass(s os.Signal) {
	select {
	case w.signals <- s:
	default:
	}
}

// work runs the worker of a line under the lease of ctx, until no process of the worker is left. It
// returns an error if the worker has failed.
func (s *spread) work(ctx context.Context, line string) error {
	r := s.newRun(redlock.FromContext(ctx), line)
	defer s.register(r)()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.hurry, cancel)()
	if !s.awaitStart(ctx, r) {
		return nil
	}
	if err := roomForWorker(); err != nil {
		r.log("not started: " + err.Error())
		return err
	}
	for len(r.worker.signals) > 0 { // they were for the workers that ran then
		<-r.worker.signals
	}
	if !s.Quiet {
		r.log("starting")
	}
	held, ended := context.WithCancel(context.Background())
	var terminator sync.WaitGroup
	terminator.Go(func() { s.terminateWorker(ctx, held, r) })
	code, err := r.hold(s.path, s.steps, r.worker.signals)
	ended()
	terminator.Wait()
	return s.logExit(r, code, err)
}

func (s *spread) newRun(lease *redlock.Lease, line string) *run {
	key := strconv.Quote(lease.Key())
	return &run{
		Spec: Spec{
			Argv:      append(slices.Clone(s.Argv), line),
			Stop:      s.Stop,
			Signal:    s.Signal,
			KillAfter: s.KillAfter,
		},
		log:   func(text string) { s.log(key + ": " + text) },
		lease: lease,
		cfg:   s.cfg,
		worker: worker{
			line:      line,
			label:     "spread: " + key,
			signals:   make(chan os.Signal, 16),
			handOver:  make(chan struct{}),
			graceOver: make(chan struct{}),
		},
	}
}

// awaitStart waits until the rate limit lets a worker start, and the nodes have just extended its
// lease. The library keeps a lease from one start to the next, so the lease may be about to run
// out, and the worker would be terminated right after its start. awaitStart reports false if ctx
// ends first.
func (s *spread) awaitStart(ctx context.Context, r *run) bool {
	for {
		select {
		case <-s.starts.C:
		case <-ctx.Done():
			return false
		}
		if r.lease.Extend(ctx) == nil {
			return ctx.Err() == nil
		}
		select {
		case <-time.After(r.slack()):
		case <-ctx.Done():
			return false
		}
	}
}

// terminateWorker has a worker terminated when ctx ends: by its signal, and by SIGKILL after the
// grace period. held ends when no process of the worker is left, and terminateWorker then returns.
func (s *spread) terminateWorker(ctx, held context.Context, r *run) {
	select {
	case <-ctx.Done():
	case <-held.Done():
		return
	}
	if r.lease.Err() != nil { // hold terminates a command whose lease is over
		return
	}
	close(r.worker.handOver)

	// After a second signal, a worker has only as much time as a worker whose lease runs out. The line
	// of --stop then has the same time again.
	killAfter := s.steps[0].left - s.steps[1].left
	graceOver := time.After(s.Grace)
	why := fmt.Sprintf("--grace %v has elapsed", s.Grace)
	select {
	case <-graceOver:
	case <-held.Done():
		return
	case <-s.hurry.Done():
		select {
		case <-graceOver:
		case <-time.After(killAfter):
			why = fmt.Sprintf("it did not exit within %v", killAfter)
		case <-held.Done():
			return
		}
	}
	r.log("sending SIGKILL to the command: " + why)
	close(r.worker.graceOver)

	select {
	case <-s.hurry.Done():
	case <-held.Done():
		return
	}
	select {
	case <-time.After(killAfter):
		r.worker.pass(unix.SIGTERM) // see stopElsewhere
	case <-held.Done():
	}
}

// logExit logs how a worker has exited, from the results of hold. It returns an error if the worker
// has failed.
func (s *spread) logExit(r *run, code int, err error) error {
	asked := isClosed(r.worker.handOver)
	exit := fmt.Errorf("exited with code %d", shellCode(code))
	clean := code == 0 || shellCode(code) == codeSignal+int(s.Signal)
	switch {
	case err != nil:
		r.log(err.Error())
		return err
	case asked && clean:
		if !s.Quiet {
			r.log("stopped as requested")
		}
		return nil
	case asked:
		r.log(exit.Error() + " after being asked to stop")
		return nil
	case code == 0:
		if !s.Quiet {
			r.log(exit.Error() + "; restarting it unless its line is removed from the list")
		}
		return nil
	}
	r.log(fmt.Sprintf("failed with code %d; restarting it after a delay", shellCode(code)))
	return exit
}
