package runner

import (
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Exit codes that come from redlock rather than from the command. Codes below 100 follow sysexits.h,
// and the others follow env(1) and the shell.
const (
	CodeUsage     = 64 // invalid command line or node settings
	CodeNoQuorum  = 69 // too few nodes are granting locks
	CodeHeld      = 75 // another process holds the key
	CodeLost      = 76 // the lease was lost
	CodeFailed    = 125
	CodeCannotRun = 126
	CodeNotFound  = 127
	codeSignal    = 128 // plus the signal number
)

// terminationSignals are the signals that users and service managers send to terminate a program. A
// shell breaks out of a loop on ^C, and systemd treats a service as stopped rather than failed, only
// if the program was killed by the signal. redlock therefore re-raises the signal that terminated its
// command.
var terminationSignals = []os.Signal{unix.SIGHUP, unix.SIGINT, unix.SIGTERM}

// ttySignals are the signals that a terminal sends. They don't end the wait for a --stop command, because
// neither a repeated ^C nor a dropped ssh session may let the next holder start beside the work.
var ttySignals = []os.Signal{unix.SIGHUP, unix.SIGINT, unix.SIGQUIT}

// exitCode returns a process's exit code, or -N if it was killed by signal N.
func exitCode(status syscall.WaitStatus) int {
	if status.Signaled() {
		return -int(status.Signal())
	}
	return status.ExitStatus()
}

// shellCode converts a result of exitCode to the status that a shell would report.
func shellCode(code int) int {
	if code < 0 {
		return codeSignal - code
	}
	return code
}

// reraise kills this process with the signal that code represents, if that is one of
// terminationSignals. Otherwise it returns the exit status that a shell would report.
func reraise(code int) int {
	// The kernel does not let a container's PID 1 kill itself with a signal.
	if slices.Contains(terminationSignals, os.Signal(syscall.Signal(-code))) && os.Getpid() != 1 {
		signal.Reset(syscall.Signal(-code))
		_ = unix.Kill(os.Getpid(), syscall.Signal(-code))
		time.Sleep(100 * time.Millisecond) // the process survives if it ignores the signal
	}
	return shellCode(code)
}
