package command

import (
	"context"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file sends SIGTERM to the command.
//
// Wrappers such as sh -c, make and go run die on SIGTERM without reporting how the service exited, and
// a script that dies never checks the result. The signal therefore goes to the processes below the
// wrappers, which then finish as they normally would.

// terminate asks the command to exit, and waits until alive is done or killDelay has elapsed. It reports
// whether a service below a wrapper was killed by the signal instead of handling it.
func (c *run) terminate(alive context.Context, command int) (unhandled bool) {
	alive, cancel := context.WithTimeout(alive, killDelay)
	defer cancel()
	defer func() { <-alive.Done() }()

	root := c.supervisor.Cmd.Process.Pid
	table := processTable()
	services := servicesBelow(table, root)
	if len(services) == 0 || slices.ContainsFunc(services, func(p process) bool { return p.pid == command }) {
		_ = c.supervisor.Send(syscall.SIGTERM) // to the process group; the command may have just exited
		return false
	}

	// While a wrapper is stopped, its children remain as zombies, whose exit status can be read.
	for _, service := range services {
		if wrapper := openDescendant(root, service.parent); wrapper != nil && hasProcFS {
			_ = wrapper.Signal(syscall.SIGSTOP)
			defer wrapper.Signal(syscall.SIGCONT)
			awaitState(alive, service.parent, "TZ")
		}
	}

	for _, p := range openServices(table, root, command, services) {
		_ = p.Signal(syscall.SIGTERM)
	}

	for _, service := range services {
		if hasProcFS && killedByTERM(awaitState(alive, service.pid, "Z").status) {
			unhandled = true
		}
	}
	return unhandled
}

// openServices opens the services, and those of their descendants that are in the given process group.
func openServices(table processes, root, group int, services []process) (handles []*os.Process) {
	for _, service := range services {
		for _, p := range append(table.below(service.pid), service) {
			if p != service && p.group != group {
				continue
			}
			if handle := openDescendant(root, p.pid); handle != nil {
				handles = append(handles, handle)
			}
		}
	}
	return handles
}

// servicesBelow returns the topmost descendants of a process that handle SIGTERM and are not wrappers.
func servicesBelow(table processes, pid int) (services []process) {
	for _, p := range table.below(pid) {
		isService := p.handlesTERM && !slices.Contains([]string{"go", "make", "gmake"}, p.name)
		covered := slices.ContainsFunc(services, func(s process) bool { return slices.Contains(table.below(s.pid), p) })
		if isService && !covered {
			services = append(services, p)
		}
	}
	return services
}

// awaitState polls a process until it is in one of the states, it is gone, or ctx is done.
func awaitState(ctx context.Context, pid int, states string) process {
	for {
		p, exists := readProcess(pid)
		if !exists || slices.Contains([]byte(states), p.state) || !timing.Sleep(ctx, 5*time.Millisecond) {
			return p
		}
	}
}

// killedByTERM reports whether a status is that of a process that did not exit on its own terms after
// SIGTERM. Shells report a child's death by a signal as 128 plus its number.
func killedByTERM(status syscall.WaitStatus) bool {
	return status.Signaled() || status.ExitStatus() == 128+int(syscall.SIGTERM)
}
