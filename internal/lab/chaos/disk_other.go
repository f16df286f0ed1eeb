//go:build !linux

package chaos

import "golang.org/x/sys/unix"

func freeBytes(disk *unix.Statfs_t) uint64 { return uint64(disk.Bavail) * uint64(disk.Bsize) }
