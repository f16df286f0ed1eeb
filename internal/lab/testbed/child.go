package testbed

import (
	"cmp"
	"errors"
	"os/exec"
	"strings"
	"syscall"
)

// This file contains helpers for all child processes. bind_*.go ties their lifetime to this process.

// killGroup kills the process group of a command that was passed to bind.
func killGroup(cmd *exec.Cmd) error {
	err := syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
	if errors.Is(err, syscall.ESRCH) || errors.Is(err, syscall.EPERM) { // macOS reports EPERM if only zombies are left.
		return nil
	}
	return err
}

// lastLine returns the last line of a process's output, for use in an error message.
func lastLine(out string) string {
	lines := strings.Split(strings.TrimSpace(out), "\n")
	return cmp.Or(lines[len(lines)-1], "no output")
}
