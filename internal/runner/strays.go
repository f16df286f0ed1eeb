package runner

import (
	"maps"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// This file passes the signals for the command's group on to its strays: those of its processes that
// have left the group, as under su -c or timeout(1). It is part of the watchdog process.
//
// A parent that moves its child out of the group may pass a signal on, or stop the child in its own way,
// and many programs treat a second signal as a request to exit immediately. So a stray's group gets the
// signal only once its parent and the command have exited. SIGKILL goes to all processes at once.

// survey returns the command's processes. The caller must hold mu.
func (g *guard) survey() []descendant { return g.family.list(os.Getpid()) }

// roots returns this process's children, except for daemons and the --stop command. The caller must hold mu.
func (g *guard) roots() []descendant { return g.family.roots(os.Getpid()) }

// claim records that the given processes are the command's even if their parents exit, and that the
// strays among them are owed s. The caller must hold mu.
func (g *guard) claim(all []descendant, s syscall.Signal) {
	own := unix.Getpgrp()
	for _, p := range all {
		g.claimSession(p.session)
		if p.group != own {
			g.owed[p.group] = s
		}
	}
}

// claimSession records that no process in a session is a daemon. It also tells redlock, which may have to
// kill them. The caller must hold mu.
func (g *guard) claimSession(session int) {
	if leader := leaderStart(session); g.family.add(session, leader) {
		_ = g.send(answer{Kind: sessionFound, Value: int64(session), Leader: leader})
	}
}

// signalStrays sends the signals that are owed to strays whose parents will not pass them on.
func (g *guard) signalStrays() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.owed) == 0 {
		return
	}

	all := g.survey()
	waiting := make(map[int]bool) // by group
	due := make(map[int]syscall.Signal)
	for _, p := range all {
		waiting[p.group] = true
		if s := g.dueTo(p); s != 0 {
			due[p.group] = s
		}
	}

	// Signal each process by itself, because a group may also contain processes that are not the command's.
	for _, p := range all {
		if s := due[p.group]; s != 0 {
			_ = unix.Kill(p.pid, s)
		}
	}
	maps.DeleteFunc(g.owed, func(group int, _ syscall.Signal) bool { return !waiting[group] || due[group] != 0 })
}

// dueTo returns the signal to send to a process's group now, or 0 if there is none. The caller must hold mu.
func (g *guard) dueTo(p descendant) syscall.Signal {
	s := g.owed[p.group]
	if p.parent == os.Getpid() && g.exited {
		if s == unix.SIGINT || s == unix.SIGQUIT { // A script's background jobs ignore these.
			return unix.SIGTERM
		}
		return s
	}

	if isReload(s) && swallowsReloads(p.parent) { // The parent would wait for this process forever.
		return s
	}

	// timeout(1) leaves the group without its parent's knowledge, and a shell runs no trap until it has exited.
	if p.name == "timeout" {
		if group, _ := unix.Getpgid(p.parent); group == unix.Getpgrp() {
			return s
		}
	}
	return 0
}

// hasStrays reports whether any of the command's processes is left, once its group is empty.
func (g *guard) hasStrays() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.roots()) > 0
}
