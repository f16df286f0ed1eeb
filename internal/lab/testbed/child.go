package testbed

import (
	"cmp"
	"errors"
	"os/exec"
	"strings"
	"syscall"

	"github.com/quorumlock/quorumlock/internal/process"
)

// This file contains helpers for all child processes.

// bind configures cmd, before it is started, to die with this process. It also gives cmd its own
// process group, so that ^C reaches only this process.
func bind(cmd *exec.Cmd) { cmd.SysProcAttr = process.Tied(syscall.SysProcAttr{Setpgid: true}) }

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
