package chaos

import "golang.org/x/sys/unix"

// freeBytes counts blocks of Frsize. Bsize is the best size for a transfer, which is 256 times as large on the
// shared folders of Docker Desktop and Colima.
func freeBytes(disk *unix.Statfs_t) uint64 { return disk.Bavail * uint64(disk.Frsize) }
