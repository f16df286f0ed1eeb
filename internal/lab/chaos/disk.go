package chaos

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// This file keeps a run's history on the disk that gets its report, and watches the space there.

// ErrDiskFull means that the report's directory has run out of space.
var ErrDiskFull = errors.New("the disk is full: free some space, or change --out")

// SpoolHistory makes the history use a file in the report's directory, if the run has one. The directory for
// temporary files would not do, because it may be in memory. The attempts cannot be read after discard.
func (r *Run) SpoolHistory() (discard func(), err error) {
	if r.Dir == "" {
		return func() {}, nil
	}

	file, err := os.CreateTemp(r.Dir, "history-")
	if isDiskFull(err) {
		return nil, ErrDiskFull
	}
	if err != nil {
		return nil, fmt.Errorf("create a file for the history: %w", err)
	}
	r.History.SpoolTo(file)

	// Without a name, the file disappears even after SIGKILL. Some shared folders cannot remove an open file.
	hasName := os.Remove(file.Name()) != nil
	return func() {
		_ = file.Close()
		if hasName {
			_ = os.Remove(file.Name())
		}
	}, nil
}

// reportBytesPerAttempt is a generous estimate of a report's size. Almost all of it is attempts.ndjson.
const reportBytesPerAttempt = 400

// CheckDisk returns an error if the history could not be saved, or if its report would soon not fit. A run that
// stops then still gets its report, and does not announce a pass that it cannot record.
func (r *Run) CheckDisk() error {
	if err := r.History.Err(); isDiskFull(err) {
		return fmt.Errorf("%w; %w", err, ErrDiskFull)
	} else if err != nil {
		return err
	}

	var disk unix.Statfs_t
	if unix.Statfs(r.Dir, &disk) != nil || disk.Blocks == 0 {
		return nil // The run has no directory, or its file system does not report its size.
	}
	free := freeBytes(&disk)

	const smallestReport = 512 << 10
	if need := smallestReport + reportBytesPerAttempt*uint64(r.History.Len()); free < need {
		return fmt.Errorf("the run stopped to leave room for its report, because %w", ErrDiskFull)
	}
	return nil
}

func isDiskFull(err error) bool { return errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) }
