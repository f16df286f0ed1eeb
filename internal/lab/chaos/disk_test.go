package chaos

import (
	"errors"
	"io"
	"os"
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

func TestIncompleteFileIsRemoved(t *testing.T) {
	dir := t.TempDir()
	err := writeFile(dir, "report.json", func(w io.Writer) error {
		_, _ = io.WriteString(w, `{"verdict": {"outcome": "pass"`)
		return syscall.ENOSPC
	})
	if files, _ := os.ReadDir(dir); !isDiskFull(err) || len(files) > 0 {
		t.Errorf("got %v, and the files %v", err, files)
	}
}
