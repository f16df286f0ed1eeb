//go:build !linux

package command

import (
	"syscall"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// adoptOrphans does nothing here. Orphans are cleaned up only if they stay in the command's group.
func adoptOrphans() {}

// supervised gives a command its own session.
func supervised() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }

// socketInode returns 0, because only Linux supports this query.
func socketInode(tap.Connection) uint32 { return 0 }
