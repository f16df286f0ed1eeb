package chaos

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestFreeSpaceOfASharedFolder(t *testing.T) {
	if got := freeBytes(&unix.Statfs_t{Bavail: 10, Frsize: 4096, Bsize: 1 << 20}); got != 40960 {
		t.Errorf("got %d bytes, want 10 blocks of 4,096", got)
	}
}
