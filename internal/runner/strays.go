package runner

import (
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/process"
)

// This file passes a signal on to the processes that it has missed, such as strays: those that have left the
// command's group, as under su -c or timeout(1). It is part of the watchdog process.
//
// A parent may pass a signal on, or stop its child in its own way, and many programs treat a second signal as a
// request to exit immediately. So a process gets the signal only when the watchdog has adopted it, along with the
// rest of its group, and only once the signal has ended the command. SIGKILL goes to all processes at once.

// reactionTime is how soon after a signal a command must exit for that signal to count as the cause.
const reactionTime = 5 * time.Second

// A delivery is a signal that the command has had.
type delivery struct {
	signal  syscall.Signal
	isFinal bool // it always means "exit", unlike a reload or ^C at a prompt
	toGroup bool // the rest of the command's group has had it too

	at      time.Time
	present []descendant    // the command's processes at that time
	told    map[member]bool // the processes that need it no more
}

// A member is a process in a group. One that misses a signal to the command's group and then leaves is a new member.
type member struct{ pid, group int }

// An ending says how the command itself exited.
type ending struct {
	code int
	at   time.Time
}

// caused reports whether the signal has ended the command, or has arrived since.
func (d delivery) caused(e ending) bool {
	diedOfIt := shellCode(e.code) == codeSignal+int(d.signal) // Some programs clean up, and exit as a shell would.
	gaveUp := e.code != 0 || isFromKeyboard(d.signal)         // as after trap 'cleanup; exit 1' HUP
	reacted := gaveUp && e.at.Sub(d.at) < reactionTime
	return d.signal != 0 && (d.isFinal || diedOfIt || reacted || d.at.After(e.at))
}

// signalFor returns the signal that a process still needs, or 0.
func (d delivery) signalFor(p descendant) syscall.Signal {
	switch {
	case isFromKeyboard(d.signal) && process.Read(p.pid).Ignored.Has(d.signal): // as a script's background jobs do
		return unix.SIGTERM
	case p.group == unix.Getpgrp():
		return 0
	}
	return d.signal
}

// isTold reports whether a process needs the signal no more.
func (d delivery) isTold(p descendant) bool { return d.told[member{p.pid, p.group}] }

// roots returns this process's children, except for daemons and the --stop command. The caller must hold mu.
func (g *guard) roots() []descendant { return g.family.roots(os.Getpid(), sessionOf(0)) }

// record completes the description of a signal for the command, and remembers it. The caller must hold mu.
func (g *guard) record(d delivery) delivery {
	d.at = time.Now()
	d.present = g.family.list(os.Getpid())
	d.told = make(map[member]bool)

	if d.isFinal || !isReload(d.signal) { // A service that survives a reload can still let a child become a daemon.
		g.family.mark(d.present...)
	}
	if d.isFinal || !g.latest.isFinal || g.ended != nil {
		g.latest = d
	}
	return d
}

// tellSteps passes a signal on to the processes whose parents would otherwise wait for them forever. A step under
// timeout(1) leaves the group without its parent's knowledge, and a shell runs no trap until it has exited.
// su blocks the signals for reloading, so it neither exits nor passes them on to its child.
func (g *guard) tellSteps(d delivery) {
	time.AfterFunc(passTime, func() { // A script must get the signal first, or it would start its next step.
		g.mu.Lock()
		defer g.mu.Unlock()

		own := unix.Getpgrp()
		all := g.family.list(os.Getpid())
		for _, p := range all {
			parentGroup, _ := unix.Getpgid(p.parent)
			isStep := p.name == "timeout" && p.group != own && parentGroup == own
			isBlocked := isReload(d.signal) && swallowsReloads(p.parent)
			wasPresent := slices.ContainsFunc(d.present, func(old descendant) bool { return old.pid == p.pid })
			if (isStep || isBlocked) && wasPresent {
				g.tellGroup(d, p.group, all)
			}
		}
	})
}

// tellOrphans passes the signal that has ended the command, if any, on to the processes that it has left behind.
func (g *guard) tellOrphans() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.latest.caused(*g.ended) {
		return
	}

	g.family.mark(g.latest.present...)
	if !g.latest.toGroup { // That was no reload, or the command was a mere wrapper.
		g.broadcast(g.latest.signal, true)
	}

	d := g.latest
	if len(slices.DeleteFunc(g.roots(), d.isTold)) == 0 {
		return
	}

	g.tellSteps(d) // An orphan may be waiting for one, if another process sent the signal to the group alone.
	all := g.family.list(os.Getpid())
	for _, p := range all {
		if p.parent == os.Getpid() && !d.isTold(p) {
			g.tellGroup(d, p.group, all)
		}
	}
}

// tellGroup sends a signal to the processes in a group that still need it. It does so one by one, because a group
// may also contain processes that are not the command's. The caller must hold mu.
func (g *guard) tellGroup(d delivery, group int, all []descendant) {
	for _, p := range all {
		if p.group != group || d.isTold(p) {
			continue
		}

		d.told[member{p.pid, p.group}] = true
		if s := d.signalFor(p); s != 0 {
			// Marking all processes would catch a daemon that another one is starting in a trap.
			g.family.walk([]descendant{p}, func(below descendant) { g.family.mark(below) })
			_ = unix.Kill(p.pid, s)
		}
	}
}

// hasStrays reports whether any of the command's processes is left, once its group is empty.
func (g *guard) hasStrays() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.roots()) > 0
}
