package command

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/process"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file catches one of the command's clients while it holds a lock.

const (
	// searchTime is how long a fault with a fixed schedule waits for a holder.
	searchTime = 8 * time.Second
	// recoveryTime is the least time between two adaptive faults, in which the last victim reconnects.
	recoveryTime = time.Second
	// strikesPerKey is how many adaptive faults hit a key before its work gets time to finish.
	strikesPerKey = 4
	// transitTime is how long a release that was already sent may take to reach the tap's records.
	transitTime = 100 * time.Millisecond
	// timerSlack is the shortest time worth sleeping for, since a timer may fire a millisecond late.
	timerSlack = 300 * time.Microsecond
	// blockingPatience is how long a fault waits to find the holder of a brief hold blocked.
	blockingPatience = 3 * time.Second
)

// Find implements [testbed.Clients]. The tap knows which client holds which key, and on which
// connections. For a pause or a kill, the kernel then says which process has those connections open.
// Only descendants of the supervisor are signaled.
//
// Such a process is returned stopped. It is stopped before its hold is checked a second time, so that
// it cannot release the lock between the check and the fault.
func (c *run) Find(ctx context.Context, fault testbed.Fault) (testbed.Victim, string) {
	patience := kindPatience
	if fault.Adaptive {
		timing.Sleep(ctx, time.Until(c.nextStrikeTime()))
		hint := time.AfterFunc(searchTime, func() { c.Hint("%s:holder is still waiting for a holder", fault.Kind) })
		defer hint.Stop()
	} else {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, searchTime)
		defer cancel()
		patience = searchTime / 2
	}

	s := c.newSearch(fault.Kind, patience)
	for ctx.Err() == nil {
		hit, wait := c.tryStrike(s, fault)
		if hit != nil {
			return hit, hit.name()
		}
		c.await(ctx, wait)
	}
	return nil, ""
}

// nextStrikeTime returns when an adaptive fault may hit the next holder.
//
// Long work that is retried would be hit every time, and a run without a duration would never end. Such a
// run therefore pauses its faults now and then, for longer each time.
func (c *run) nextStrikeTime() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.strikes) == 0 {
		return time.Time{}
	}

	last := c.strikes[len(c.strikes)-1]
	hits := 0
	for _, s := range c.strikes {
		if s.hold.Key == last.hold.Key && !s.brief {
			hits++
		}
	}

	calm := recoveryTime
	if c.Duration == 0 && !last.brief && hits%strikesPerKey == 0 {
		calm = max(calm, last.ended.Sub(c.strikes[0].began)/2)
	}
	return last.ended.Add(calm)
}

func (c *run) newSearch(fault testbed.FaultKind, patience time.Duration) *search {
	s := &search{fault: fault, began: time.Now(), patience: patience,
		kindHits: map[string]int{}, keyHits: map[string]int{}, spared: map[*tap.Client]time.Time{}}

	c.mu.Lock()
	defer c.mu.Unlock()
	for _, earlier := range c.strikes {
		h := c.tap.Follow(earlier.hold)
		missed := !h.Released.IsZero() && h.Released.Before(earlier.ended)
		if !missed {
			s.kindHits[h.Kind] += earlier.weight()
			s.keyHits[h.Key]++
		}
		if earlier.fault.Kind == testbed.Cut && earlier.fault.Adaptive {
			if rival, until := witness(h, c.tap.Successor(h)); until.After(s.spared[rival.Client]) {
				s.spared[rival.Client] = until
			}
		}
	}
	return s
}

// tryStrike hits a holder if one is due. Otherwise it returns how long to wait before the next try.
func (c *run) tryStrike(s *search, fault testbed.Fault) (_ *strike, wait time.Duration) {
	c.finding.Lock()
	defer c.finding.Unlock()

	t, found := s.next(time.Now(), c.kinds())
	if !found {
		return nil, workStart
	}

	hit := &strike{run: c, fault: fault, hold: t.Hold, brief: t.brief}
	if fault.Kind != testbed.Cut {
		// The first lookup may take longer than the hold, but the next one is cached.
		hit.process = c.processOf(t.Client)
	}
	isUnreachable := fault.Kind != testbed.Cut && hit.process == nil
	if isUnreachable || c.isStruck(hit) {
		s.spared[t.Client] = time.Now().Add(recoveryTime / 2) // it may be reconnecting
		return nil, 0
	}

	if wait := time.Until(t.earliest); wait > timerSlack {
		return nil, wait
	}
	if t.brief && hit.process != nil && s.awaitsBlocking(hit.process.Pid) {
		return nil, timerSlack
	}
	if time.Now().After(t.latest) {
		return nil, 0
	}

	hit.supervised = fault.Kind == testbed.Cut && c.isSupervised(t.Client)
	hit.began = time.Now()
	if hit.process != nil && !c.catch(hit) {
		return nil, 0
	}
	c.tap.Follow(t.Hold)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.strikes = append(c.strikes, hit)
	return hit, 0
}

// awaitsBlocking reports whether it is better not to stop the holder of a brief hold just now.
//
// On a busy machine, a holder may not have read its grant yet, or may be about to send its release. But if
// all its threads are blocked, it is in the middle of its work, waiting for a timer or for I/O. Work that
// only computes never blocks, so eventually the timing alone has to do.
func (s *search) awaitsBlocking(pid int) bool {
	if s.awaitingSince.IsZero() {
		s.awaitingSince = time.Now()
	}
	return time.Since(s.awaitingSince) < blockingPatience && process.IsRunnable(pid)
}

// catch stops a process, and reports whether that happened during its hold. If not, it resumes it.
func (c *run) catch(hit *strike) bool {
	holds := hit.Suspend() == nil
	for deadline := time.Now().Add(transitTime); holds && time.Now().Before(deadline); {
		time.Sleep(transitTime / 20)
		h := c.tap.Follow(hit.hold)
		// A second request may be part of the acquisition, as when the fencing token is written back.
		holds = h.Released.IsZero() && h.TakenOver.IsZero() && h.Renewed.Before(hit.began)
	}
	if !holds {
		_ = hit.process.Signal(syscall.SIGCONT) // it may have exited
	}
	return holds
}

// isStruck reports whether the client or process that hit aims at is dead, or in the middle of another fault.
func (c *run) isStruck(hit *strike) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.strikes {
		sameProcess := s.process != nil && hit.process != nil && s.process.Pid == hit.process.Pid
		sameVictim := sameProcess || s.hold.Client == hit.hold.Client
		if sameVictim && s.ended.IsZero() {
			return true
		}
	}
	return false
}

// await returns after d, or earlier if a new hold begins.
func (c *run) await(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-c.tap.Granted():
	case <-time.After(d):
	}
}

// isSupervised reports whether a client runs in a process that terminates its work when the lease is lost.
// Without /proc it reports false, because the lookup would delay the fault.
func (c *run) isSupervised(client *tap.Client) bool {
	connections := c.tap.Connections(client)
	if !process.HasProcFS || len(connections) == 0 {
		return false
	}
	pid := connectedBy(connections[0], c.supervisor.Cmd.Process.Pid)
	return terminatesWork(process.Args(pid))
}

// terminatesWork reports whether a command line is that of redlock run or redlock spread, without --on-lost warn.
func terminatesWork(args []string) bool {
	if end := slices.Index(args, "--"); end >= 0 {
		args = args[:end]
	}

	isRedlock := len(args) > 0 && slices.Contains([]string{"redlock", filepath.Base(os.Args[0])}, filepath.Base(args[0]))
	supervises := slices.Contains(args, "run") || slices.Contains(args, "spread")
	onlyWarns := strings.Contains(strings.Join(args, "="), "--on-lost=warn")
	return isRedlock && supervises && !onlyWarns
}

// processOf returns the descendant that a client runs in, or nil. c.finding must be held.
func (c *run) processOf(client *tap.Client) *os.Process {
	connections := c.tap.Connections(client)
	if len(connections) == 0 { // it has exited, and its process ID may have been reused
		return nil
	}
	if p := c.processes[client]; p != nil {
		return p
	}
	if c.processes == nil || len(c.processes) > 100 {
		c.processes = map[*tap.Client]*os.Process{}
	}

	root := c.supervisor.Cmd.Process.Pid
	for _, conn := range connections {
		if pid := connectedBy(conn, root); pid != 0 {
			c.processes[client] = openDescendant(root, pid)
			return c.processes[client]
		}
	}
	c.unreachable = true
	return nil
}
