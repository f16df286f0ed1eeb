package chaos

import (
	"errors"
	"io"
	"syscall"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/history"
)

// fullDisk is a file that cannot grow.
type fullDisk struct{ io.ReaderAt }

func (fullDisk) WriteAt([]byte, int64) (int, error) { return 0, syscall.ENOSPC }

func TestFullDiskIsNoticed(t *testing.T) {
	r := NewRun(Config{Dir: t.TempDir()})
	r.History.SpoolTo(fullDisk{})
	if err := r.CheckDisk(); err != nil {
		t.Fatal(err)
	}

	for range 2000 {
		r.History.Add(history.Attempt{})
	}
	if err := r.CheckDisk(); !errors.Is(err, ErrDiskFull) {
		t.Errorf("got %v, want ErrDiskFull", err)
	}
}
