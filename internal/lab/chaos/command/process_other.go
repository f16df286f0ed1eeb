//go:build !linux

package command

import (
	"syscall"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// supervised gives a command its own session.
func supervised() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }

// socketInode returns 0, because only Linux supports this query.
func socketInode(tap.Connection) uint32 { return 0 }
