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
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file runs a user's command under faults, in place of the built-in clients.

const (
	// firstFault is how long after the command's first lock a preset begins.
	firstFault = 500 * time.Millisecond
	// horizon is how far ahead faults are planned if the run has no duration. The plan then repeats.
	horizon = 30 * time.Minute
	// startupTime is how much longer than the run's duration a command may take to lock at all.
	startupTime = 30 * time.Second
	// finishTime is how long a command may take to exit by itself after the run's duration.
	finishTime = 10 * time.Second
	// killDelay is the time between SIGTERM and SIGKILL.
	killDelay = 5 * time.Second
	// keptLines is how many of the last lines of output the page shows.
	keptLines = 1000
)

// commandRun is a run of Config.Args.
type commandRun struct {
	*run
	supervisor *helper
	result     Tested         // Output and Lines are guarded by mu
	finding    sync.Mutex     // held while Find runs
	processes  map[string]int // process IDs by client; guarded by finding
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
		return fmt.Errorf("fault %s does not apply to a command; use pause:holder, kill:holder or a fault that targets nodes", c.Faults[i])
	}
	if err := c.refuseLayout(); err != nil {
		return err
	}
	c.MaxTTL = cmp.Or(c.MaxTTL, presetTTL)
	c.TTL = c.MaxTTL
	preset := c.Preset.withTTL(c.MaxTTL + presetTTL - 1) // rounded up
	preset.Sometimes = nil
	all := preset.plan(length+time.Minute*time.Duration(preset.stretch), c.Seed)
	if slices.ContainsFunc(all, needsBuiltInClients) {
		c.say("skipping the faults in this preset that target the built-in clients")
	}
	all = slices.DeleteFunc(all, func(f testbed.Fault) bool { return needsBuiltInClients(f) || f.OpenEnded() })
	earliest := forever
	for _, f := range all {
		earliest = min(earliest, f.Start)
	}
	var planned []testbed.Fault
	for _, f := range all {
		if f.Start += firstFault - earliest; f.Start < length {
			planned = append(planned, f)
		}
	}
	c.Faults, c.Nodes.Tap = append(planned, c.Faults...), new(testbed.Tap)
	return nil
}

func needsBuiltInClients(f testbed.Fault) bool {
	return f.Kind == testbed.Nodes || f.HitsClient() && f.Target != "holder"
}

// play runs the command and the faults. When it returns, all of the command's processes are gone.
func (c *commandRun) play(ctx context.Context, plan []testbed.Injection) error {
	counters := c.nodes.FenceCounters(ctx)
	wait, err := c.startCommand()
	if err != nil {
		return err
	}
	defer wait()
	alive, exited := context.WithCancel(context.Background())
	defer exited()
	var end exit
	go func() {
		defer exited()
		if c.supervisor.Receive(&c.result.pid) != nil || c.supervisor.Receive(&end) != nil {
			end.Error = "its supervisor died"
		}
	}()
	running, stop := context.WithCancel(ctx)
	defer stop()
	context.AfterFunc(alive, stop)
	if c.awaitFirstLock(running, counters) {
		c.result.FirstLock = c.now()
		c.say("the command took its first lock; starting faults")
		c.injectFaults(running, plan)
		if running.Err() == nil {
			c.say("--duration has elapsed; giving the command %v to exit", finishTime)
			_ = testbed.Sleep(running, finishTime)
		}
	}
	if alive.Err() == nil {
		c.result.Terminated = true
		c.say("sending SIGTERM to the command")
		_ = c.supervisor.Send(syscall.SIGTERM) // it may have just exited
		_ = testbed.Sleep(alive, killDelay)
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
		deadline := time.Now().Add(killDelay) // in case a process that could not be killed has the pipes
		_ = errors.Join(stdout.SetReadDeadline(deadline), stderr.SetReadDeadline(deadline))
		relays.Wait()
		closeAll()
	}, nil
}

// connectionVariable matches the variables that describe the user's real nodes.
var connectionVariable = regexp.MustCompile(`^REDLOCK_(ADDRS|USER|PASSWORD\w*|TLS\w*|SENTINEL_\w+|MAX_TTL|DEPLOYMENT|REPLICAS)=`)

func (c *commandRun) environment() []string {
	env := slices.DeleteFunc(os.Environ(), connectionVariable.MatchString)
	env = append(env, "REDLOCK_ADDRS="+strings.Join(c.addrs, ","))
	// A client rejects a TTL above its own MaxTTL, but follows nodes that have a shorter one. Leaving
	// the short default out therefore lets a service with TTL: 10s run unchanged.
	if c.MaxTTL != presetTTL {
		env = append(env, access.MaxTTLVariable+"="+c.MaxTTL.String())
	}
	if c.Deployment != "" {
		env = append(env, access.DeploymentVariable+"="+c.Deployment)
	}
	if replicas := c.Nodes.Replicas(); replicas > 0 {
		env = append(env, fmt.Sprint(access.ReplicasVariable, "=", replicas))
	}
	return env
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
			c.Notify(Event{At: line.At, Output: &line})
			c.mu.Unlock()
		}
		if err != nil && err != bufio.ErrBufferFull {
			return
		}
	}
}

// awaitFirstLock reports whether the command took a lock before ctx was done. counters is the number
// of fencing token counters before the command started.
func (c *commandRun) awaitFirstLock(ctx context.Context, counters int64) bool {
	if c.Duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Duration+startupTime)
		defer cancel()
	}
	defer time.AfterFunc(10*time.Second, func() { c.say("still waiting for the command's first lock") }).Stop()
	for {
		done := testbed.Sleep(ctx, 20*time.Millisecond) != nil
		look := context.WithoutCancel(ctx) // the command may have locked just before it exited
		if len(c.Nodes.Tap.Busy()) > 0 && (c.nodes.FenceCounters(look) > counters || len(c.nodes.Locks(look)) > 0) {
			return true
		}
		if done {
			return false
		}
	}
}

// injectFaults repeats the plan until the run's duration is over or ctx is done, and undoes all faults.
func (c *commandRun) injectFaults(ctx context.Context, plan []testbed.Injection) {
	if c.Duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Duration)
		defer cancel()
	}
	for ctx.Err() == nil {
		next := time.Now().Add(cmp.Or(c.Duration, horizon))
		_ = c.nodes.Inject(ctx, plan, c, c.inject) // c.inject records its errors
		_ = testbed.Sleep(ctx, time.Until(next)+time.Second)
	}
}
