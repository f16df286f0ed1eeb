package chaos

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// Find returns a process of the command that holds a lock, or nil. The nodes say who owns a lock, the
// tap which connections are that owner's, and the kernel which process has them open. Only
// descendants of the supervisor are considered.
//
// The process is returned stopped. It is stopped before its lock is checked a second time, so that it
// cannot release the lock between the check and the fault.
func (c *commandRun) Find(ctx context.Context, _ testbed.Fault) (testbed.Victim, string) {
	c.finding.Lock()
	defer c.finding.Unlock()
	// The first attempts may be too slow to catch a holder, but they fill the cache of processOf.
	for deadline := time.Now().Add(searchTime); time.Now().Before(deadline); {
		if victim, name := c.stopHolder(ctx); victim != nil {
			return victim, name
		}
		if testbed.Sleep(ctx, 10*time.Millisecond) != nil {
			break
		}
	}
	return nil, ""
}

// searchTime is how long a fault waits for one of the command's processes to hold a lock.
const searchTime = 5 * time.Second

func (c *commandRun) stopHolder(ctx context.Context) (testbed.Victim, string) {
	locks := c.nodes.Locks(ctx)
	rand.Shuffle(len(locks), func(i, j int) { locks[i], locks[j] = locks[j], locks[i] })
	for _, lock := range locks {
		pid := c.processOf(lock)
		c.mu.Lock()
		busy := c.hitWorkers[processName(pid)]
		c.mu.Unlock()
		if pid == 0 || busy || ctx.Err() != nil {
			continue
		}
		p := openDescendant(c.supervisor.cmd.Process.Pid, pid)
		if p == nil {
			continue
		}
		h := holder{p}
		if h.Suspend() == nil && c.stillHolds(ctx, lock) {
			c.mu.Lock()
			c.hitWorkers[processName(pid)] = true
			c.mu.Unlock()
			c.say("%s holds %q", processName(pid), lock.Key)
			return h, processName(pid)
		}
		_ = h.Resume()
	}
	return nil, ""
}

// processOf returns the descendant that owns a lock, or 0. Results are cached, because reading the
// kernel's table of connections can take longer than a lock is held.
func (c *commandRun) processOf(lock testbed.Lock) int {
	client := testbed.ClientOf(lock.Owner)
	connections := c.Nodes.Tap.Connections(lock.Owner)
	if len(connections) == 0 { // it has exited, and its process ID may have been reused
		return 0
	}
	if pid := c.processes[client]; pid != 0 {
		return pid
	}
	if c.processes == nil || len(c.processes) > 1000 {
		c.processes = map[string]int{}
	}
	for _, conn := range connections {
		if pid := connectedBy(conn, descendants(c.supervisor.cmd.Process.Pid)); pid != 0 {
			c.processes[client] = pid
			return pid
		}
	}
	return 0
}

// stillHolds reports whether the client that owned a lock still owns that key, possibly with a newer
// lease.
func (c *commandRun) stillHolds(ctx context.Context, lock testbed.Lock) bool {
	for _, now := range c.nodes.Locks(ctx) {
		if now.Key == lock.Key && testbed.ClientOf(now.Owner) == testbed.ClientOf(lock.Owner) {
			return true
		}
	}
	return false
}

// holder is a process of the command. It implements [testbed.Victim].
type holder struct{ process *os.Process }

func (h holder) Kill() error    { return h.signal(syscall.SIGKILL) }
func (h holder) Suspend() error { return h.signal(syscall.SIGSTOP) }
func (h holder) Resume() error  { return h.signal(syscall.SIGCONT) }
func (holder) Send(any) error   { return errors.ErrUnsupported }

func (h holder) signal(s syscall.Signal) error {
	if err := h.process.Signal(s); !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	return nil
}
