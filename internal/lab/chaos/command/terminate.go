package command

import (
	"context"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/process"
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
	services := servicesBelow(root)
	if len(services) == 0 || includes(services, command) {
		_ = c.supervisor.Send(syscall.SIGTERM) // to the process group; the command may have just exited
		return false
	}

	// While a wrapper is stopped, its children remain as zombies, whose exit status can be read.
	for _, service := range services {
		if wrapper := openDescendant(root, service.Parent); wrapper != nil && process.HasProcFS {
			_ = wrapper.Signal(syscall.SIGSTOP)
			defer wrapper.Signal(syscall.SIGCONT)
			awaitState(alive, service.Parent, "TZ")
		}
	}

	for _, p := range openServices(root, command, services) {
		_ = p.Signal(syscall.SIGTERM)
	}

	for _, service := range services {
		if process.HasProcFS && killedByTERM(awaitState(alive, service.PID, "Z").Status) {
			unhandled = true
		}
	}
	return unhandled
}

// openServices opens the services, and those of their descendants that are in the given process group.
func openServices(root, group int, services []process.Info) (handles []*os.Process) {
	for _, service := range services {
		for _, p := range append(process.Descendants(service.PID), service) {
			if p != service && p.Group != group {
				continue
			}
			if handle := openDescendant(root, p.PID); handle != nil {
				handles = append(handles, handle)
			}
		}
	}
	return handles
}

// servicesBelow returns the topmost descendants of a process that handle SIGTERM and are not wrappers.
func servicesBelow(pid int) (services []process.Info) {
	covered := map[int]bool{} // by PID, the services and their descendants
	for _, p := range process.Descendants(pid) {
		isService := p.Caught.Has(syscall.SIGTERM) && !slices.Contains([]string{"go", "make", "gmake"}, p.Name)
		if isService && !covered[p.Parent] {
			services = append(services, p)
		}
		covered[p.PID] = isService || covered[p.Parent]
	}
	return services
}

// awaitState polls a process until it is in one of the states, it is gone, or ctx is done.
func awaitState(ctx context.Context, pid int, states string) process.Info {
	for {
		p := process.Read(pid)
		if p.PID == 0 || slices.Contains([]byte(states), p.State) || !timing.Sleep(ctx, 5*time.Millisecond) {
			return p
		}
	}
}

// killedByTERM reports whether a status is that of a process that did not exit on its own terms after
// SIGTERM. Shells report a child's death by a signal as 128 plus its number.
func killedByTERM(status syscall.WaitStatus) bool {
	return status.Signaled() || status.ExitStatus() == 128+int(syscall.SIGTERM)
}
