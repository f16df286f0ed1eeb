package chaos

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file runs a user's command under faults, in place of the built-in clients.

const (
	// firstFault is how long after the command's first lock a preset begins.
	firstFault = 500 * time.Millisecond
	// longOutage is the length of the first fault of a preset that tests waits. A call returns
	// ErrNoQuorum only when it gives up, and the manual suggests a MaxWait of 10 s or 20 s.
	longOutage = 22 * time.Second
	// shortestOutage is how much of it a command must run through to pass: a MaxWait of 10 s, and some
	// time for the next call to begin.
	shortestOutage = 12 * time.Second
	// horizon is how far ahead faults are planned if the run has no duration. The plan then repeats.
	horizon = 30 * time.Minute
	// startupTime is how long past the run's duration a command may take to acquire its first lock.
	startupTime = 30 * time.Second
	// finishTime is how long a command may take to exit by itself after the run's duration.
	finishTime = 10 * time.Second
	// killDelay is the time between SIGTERM and SIGKILL.
	killDelay = 5 * time.Second
	// keptLines is the number of trailing output lines that the page shows.
	keptLines = 1000
	// keptLastLines is how many of them it repeats below the verdict.
	keptLastLines = 12
	// hintDelay is how long a command may take no lock before the run suggests why.
	hintDelay = 5 * time.Second
)

// commandRun is a run of the user's command, Config.Args.
type commandRun struct {
	*run
	supervisor *helper
	tap        *tap.Tap
	result     Tested    // Output, Lines and lastLines are guarded by mu
	strikes    []*strike // guarded by mu

	ownConnections         int // how many the tap had accepted before the command started
	faultsStopped, exited  time.Time
	unhandled, hasChildren bool // see evidence

	finding     sync.Mutex // guards the fields below, and is held while a fault catches a holder
	processes   map[*tap.Client]*os.Process
	unreachable bool // a holder was not one of the command's processes
}

func (r *run) runCommand(ctx context.Context) (_ *Report, err error) {
	c := &commandRun{run: r}
	length := cmp.Or(r.Duration, horizon)
	if err := c.configure(length); err != nil {
		return nil, err
	}
	if r.nodes, err = r.open(ctx); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.nodes.Close()) }()
	plan, err := r.nodes.Plan(r.Faults, length, r.Seed)
	if err != nil {
		return nil, err
	}
	if r.Preset.OneAtATime {
		pace(plan)
	}
	r.addrs, r.history = r.nodes.Addrs(), &history.History{Nodes: len(r.nodes.Nodes())}
	locker, err := r.task().dial(nil)
	if err != nil {
		return nil, err
	}
	defer locker.Close()
	if err := testbed.Patiently(ctx, locker.Init); err != nil {
		return nil, err
	}
	watching, stopWatching := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() { r.watch(watching, locker) })
	err = c.play(ctx, plan)
	stopWatching()
	watcher.Wait()
	if err != nil {
		return nil, err
	}
	return c.report(ctx.Err() != nil)
}

// configure adapts the preset to a command, or explains why it does not apply.
func (c *commandRun) configure(length time.Duration) error {
	if _, err := exec.LookPath(c.Args[0]); err != nil {
		return err
	}
	changesNodes := slices.ContainsFunc(c.Preset.Faults, func(f string) bool { return strings.HasPrefix(f, "nodes:") })
	if c.Preset.Shows != "" || changesNodes {
		return fmt.Errorf("preset %s does not apply to a command, because it needs the built-in clients; try kill-minority or paused-holder", c.Preset.Name)
	}
	if i := slices.IndexFunc(c.Faults, needsBuiltInClients); i >= 0 {
		return fmt.Errorf("fault %s does not apply to a command; use pause:holder, cut:holder, kill:holder or a fault that targets nodes", c.Faults[i])
	}
	if err := c.refuseLayout(); err != nil {
		return err
	}
	c.MaxTTL = cmp.Or(c.MaxTTL, presetTTL)
	c.TTL = c.MaxTTL
	preset := c.Preset.withTTL(c.MaxTTL + presetTTL - 1) // rounded up
	preset.Sometimes = nil
	all := preset.plan(length+time.Minute*time.Duration(preset.stretch), c.Seed)
	if preset.TestsWaits {
		all = prolongFirst(all, longOutage)
	}
	if slices.ContainsFunc(all, needsBuiltInClients) {
		c.say("skipping the faults in this preset that target the built-in clients")
	}
	all = slices.DeleteFunc(all, func(f testbed.Fault) bool { return needsBuiltInClients(f) || f.OpenEnded() })
	all, err := c.fitNodes(all)
	if err != nil {
		return err
	}
	earliest := forever
	for _, f := range all {
		earliest = min(earliest, f.Start)
	}
	var planned []testbed.Fault
	for _, f := range all {
		f.Adaptive = f.HitsClient()
		if f.Start += firstFault - earliest; f.Start < length {
			planned = append(planned, f)
		}
	}
	c.Faults = append(planned, c.Faults...)
	c.result.holderFaults = slices.ContainsFunc(c.Faults, testbed.Fault.HitsClient)
	if len(c.Keys) > 0 && !c.result.holderFaults {
		return errors.New("--key applies only to faults that target a holder; try paused-holder or isolated-holder")
	}
	c.tap = tap.New(tap.Config{MaxTTL: c.MaxTTL, Keys: c.Keys, ProcessOf: func(conn tap.Connection) int {
		return connectedBy(conn, descendants(os.Getpid()))
	}})
	c.Nodes.Tap = c.tap
	return nil
}

func needsBuiltInClients(f testbed.Fault) bool {
	return f.Kind == testbed.Nodes || f.HitsClient() && f.Target != "holder"
}

// play runs the command and the faults. When it returns, all of the command's processes are gone.
func (c *commandRun) play(ctx context.Context, plan []testbed.Injection) error {
	c.ownConnections = c.tap.Activity().Connections
	wait, err := c.startCommand()
	if err != nil {
		return err
	}
	defer wait()
	alive, exited := context.WithCancel(context.Background())
	defer exited()
	var end exit
	_ = c.supervisor.Receive(&c.result.pid) // if this fails, so does the next call
	go func() {
		defer exited()
		if c.supervisor.Receive(&end) != nil {
			end.Error = "its supervisor died"
		}
		c.exited = time.Now()
	}()
	running, stop := context.WithCancel(ctx)
	defer stop()
	context.AfterFunc(alive, stop)
	if c.awaitFirstLock(running) {
		c.say("the command took its first lock; starting faults")
		c.injectFaults(running, plan)
		if running.Err() == nil {
			c.say("--duration has elapsed; giving the command %v to exit", finishTime)
			timing.Sleep(running, finishTime)
		}
	}
	if alive.Err() == nil {
		c.result.Terminated = true
		c.say("sending SIGTERM to the command")
		c.hasChildren = len(descendants(c.result.pid)) > 0
		c.unhandled = c.terminate(alive, c.result.pid)
	}
	_ = c.supervisor.input.Close() // kills whatever is left
	<-alive.Done()
	if end.Error != "" {
		return fmt.Errorf("run the command: %s", end.Error)
	}
	c.result.status = end.Status
	return nil
}

// startCommand starts the command under a supervisor. wait blocks until the supervisor has exited and
// all output has been relayed.
func (c *commandRun) startCommand() (wait func(), err error) {
	log, err := os.Create(filepath.Join(c.Dir, "output.log"))
	if err != nil {
		return nil, err
	}
	stdout, stdoutEnd, err1 := os.Pipe()
	stderr, stderrEnd, err2 := os.Pipe()
	defer stdoutEnd.Close()
	defer stderrEnd.Close()
	c.say("running the command; TTLs are capped at %v", c.MaxTTL)
	if err = errors.Join(err1, err2); err == nil {
		c.supervisor, err = c.startHelper(task{Args: c.Args, Env: c.environment()}, stdoutEnd, stderrEnd)
	}
	closeAll := func() { _ = errors.Join(stdout.Close(), stderr.Close(), log.Close()) }
	if err != nil {
		closeAll()
		return nil, err
	}
	var relays sync.WaitGroup
	relays.Go(func() { c.relay(stdout, "stdout", log) })
	relays.Go(func() { c.relay(stderr, "stderr", log) })
	return func() {
		_ = c.supervisor.cmd.Wait()
		deadline := time.Now().Add(killDelay) // a process that could not be killed may still hold the pipes open
		_ = errors.Join(stdout.SetReadDeadline(deadline), stderr.SetReadDeadline(deadline))
		relays.Wait()
		closeAll()
	}, nil
}

// relay records and announces each line of one of the command's outputs.
func (c *commandRun) relay(output io.Reader, stream string, log io.Writer) {
	lines := bufio.NewReader(output)
	for {
		text, err := lines.ReadSlice('\n')
		if len(text) > 0 {
			c.mu.Lock()
			line := Line{At: c.now(), Stream: stream, Text: string(text)}
			fmt.Fprintf(log, "%8.3fs %s\n", line.At.Seconds(), strings.TrimSuffix(line.Text, "\n"))
			c.result.Lines++
			c.result.Output = append(c.result.Output[max(0, len(c.result.Output)+1-keptLines):], line)
			if last := &c.result.lastLines; !isLibraryLog(line.Text) {
				*last = append((*last)[max(0, len(*last)+1-keptLastLines):], line)
			}
			c.Notify(Event{At: line.At, Output: &line})
			c.mu.Unlock()
		}
		if err != nil && err != bufio.ErrBufferFull {
			return
		}
	}
}

// awaitFirstLock reports whether the command took a lock before ctx was done.
func (c *commandRun) awaitFirstLock(ctx context.Context) bool {
	if c.Duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Duration+startupTime)
		defer cancel()
	}
	defer time.AfterFunc(hintDelay, func() {
		if c.connected() {
			c.say("the command has connected, but has not taken a lock yet. %s", c.connectionAdvice(true))
		} else {
			c.say("the command has not connected to the nodes yet. %s", c.connectionAdvice(false))
		}
	}).Stop()
	for timing.Sleep(ctx, 20*time.Millisecond) {
		if !c.tap.Activity().FirstLock.IsZero() {
			return true
		}
	}
	return false
}

// connected reports whether the command has opened a connection to a node. Until the first fault, the
// run and the servers keep using the connections that they already have.
func (c *commandRun) connected() bool { return c.tap.Activity().Connections > c.ownConnections }

// injectFaults repeats the plan until the run's duration is over or ctx is done, and undoes all faults.
func (c *commandRun) injectFaults(ctx context.Context, plan []testbed.Injection) {
	c.faultsStopped = time.Now().Add(cmp.Or(c.Duration, forever))
	if c.Duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Duration)
		defer cancel()
	}
	for ctx.Err() == nil {
		next := time.Now().Add(cmp.Or(c.Duration, horizon))
		_ = c.nodes.Inject(ctx, plan, c, c.inject) // c.inject records its errors
		timing.Sleep(ctx, time.Until(next)+time.Second)
	}
}
