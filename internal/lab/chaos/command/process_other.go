//go:build !linux

package command

import "github.com/quorumlock/quorumlock/internal/lab/tap"

// socketInode returns 0, because only Linux supports this query.
func socketInode(tap.Connection) uint32 { return 0 }
