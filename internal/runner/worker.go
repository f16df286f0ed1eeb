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

	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// worker holds the additional state of a run started by [Spread]. A worker has no standard input, and
// may have to stop while its lease is still valid.
type worker struct {
	line  string // the worker's line from the list
	label string // prefix for its watchdog's messages

	signals   chan os.Signal // signals to forward to the worker
	handOff   chan struct{}  // closed when the worker should be asked to exit
	graceOver chan struct{}  // closed when the worker should be sent SIGKILL
}

func (r *run) isWorker() bool { return r.worker.line != "" }

// pass queues a signal for the worker, or drops it if the queue is full.
func (w *worker) pass(s os.Signal) {
	select {
	case w.signals <- s:
	default:
	}
}

// work runs the worker for a line under the lease in ctx, until all of the worker's processes have
// exited. It returns an error if the worker fails.
func (s *spread) work(ctx context.Context, line string) error {
	r := s.newRun(redlock.FromContext(ctx), line)
	unregister := s.register(r)
	defer unregister()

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

	for len(r.worker.signals) > 0 { // discard signals that were meant for earlier workers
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
			handOff:   make(chan struct{}),
			graceOver: make(chan struct{}),
		},
	}
}

// awaitStart waits until the rate limit allows the worker to start, and then renews its lease. The
// library keeps a lease across restarts of the worker, so the lease might otherwise be about to
// expire, and the worker would be terminated right after starting. awaitStart returns false if ctx is
// canceled first.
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
		if !timing.Sleep(ctx, r.slack()) {
			return false
		}
	}
}

// terminateWorker terminates a worker when ctx is canceled, first with its configured signal and then
// with SIGKILL after the grace period. It returns when held is canceled, which happens once all of
// the worker's processes have exited.
func (s *spread) terminateWorker(ctx, held context.Context, r *run) {
	if !arrivesBefore(ctx.Done(), held.Done()) {
		return
	}
	if r.lease.Err() != nil { // hold handles termination after a lost lease
		return
	}
	close(r.worker.handOff)

	why, elapsed := s.awaitGrace(held)
	if !elapsed {
		return
	}
	r.log("sending SIGKILL to the command: " + why)
	close(r.worker.graceOver)

	if !arrivesBefore(s.hurry.Done(), held.Done()) {
		return
	}
	if arrivesBefore(time.After(s.hurriedGrace()), held.Done()) {
		r.worker.pass(unix.SIGTERM) // see stopElsewhere
	}
}

// awaitGrace waits until a worker's grace period has elapsed, and describes it. It returns false if held
// is canceled first.
func (s *spread) awaitGrace(held context.Context) (why string, elapsed bool) {
	graceOver := time.After(s.Grace)
	hurry := s.hurry.Done()
	var hurriedGraceOver <-chan time.Time

	for {
		select {
		case <-graceOver:
			return fmt.Sprintf("--grace %v has elapsed", s.Grace), true
		case <-hurry:
			hurry = nil
			hurriedGraceOver = time.After(s.hurriedGrace())
		case <-hurriedGraceOver:
			return fmt.Sprintf("it did not exit within %v", s.hurriedGrace()), true
		case <-held.Done():
			return "", false
		}
	}
}

// hurriedGrace returns the grace period after a second signal. A worker then gets only as much time as it
// would if its lease were expiring, and the --stop command gets the same again.
func (s *spread) hurriedGrace() time.Duration { return s.steps[0].left - s.steps[1].left }

// arrivesBefore waits for either channel, and reports whether event was first.
func arrivesBefore[T any](event <-chan T, done <-chan struct{}) bool {
	select {
	case <-event:
		return true
	case <-done:
		return false
	}
}

// logExit logs how a worker exited, given the results of hold. It returns an error if the worker
// failed.
func (s *spread) logExit(r *run, code int, err error) error {
	asked := isClosed(r.worker.handOff)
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
