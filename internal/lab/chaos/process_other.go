//go:build !linux

package chaos

import "syscall"

// adoptOrphans does nothing here. Orphans are cleaned up only if they stay in the command's group.
func adoptOrphans() {}

// supervised gives a command its own session.
func supervised() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }
