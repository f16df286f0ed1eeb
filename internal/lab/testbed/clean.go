package testbed

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/ory/dockertest/v3/docker"

	"github.com/quorumlock/quorumlock/internal/parallel"
)

// label marks all our containers. Its value is the host name and the run's directory, such as
// HOST:/tmp/quorumlock-1.
const label = "quorumlock"

// ownedDir creates a temporary directory. lock is the descriptor of a locked file in it. Clean removes
// the directory once this process has exited or closed lock.
func ownedDir() (dir string, lock int, err error) {
	dir, err = os.MkdirTemp("", "quorumlock-")
	if err == nil {
		dir, err = filepath.Abs(dir) // for processes with a different working directory
	}
	if err != nil {
		return "", 0, err
	}

	name := filepath.Join(dir, "lock")
	// An os.File would be closed when it is garbage collected.
	lock, err = syscall.Open(name+".new", syscall.O_CREAT|syscall.O_RDWR|syscall.O_CLOEXEC, 0o600)
	if err == nil {
		err = syscall.Flock(lock, syscall.LOCK_EX)
	}
	if err == nil {
		err = os.Rename(name+".new", name) // Clean must not see the file before it is locked
	}
	if err != nil {
		return "", 0, errors.Join(err, os.RemoveAll(dir))
	}
	return dir, lock, nil
}

// abandoned reports whether the process that created a directory has exited.
func abandoned(dir string) bool {
	fd, err := syscall.Open(filepath.Join(dir, "lock"), syscall.O_RDWR|syscall.O_CLOEXEC, 0)
	if err != nil {
		return errors.Is(err, syscall.ENOENT)
	}
	defer syscall.Close(fd)
	return syscall.Flock(fd, syscall.LOCK_EX|syscall.LOCK_NB) == nil
}

// abandonedContainer reports whether a container was created by a process on this machine that has
// exited.
func abandonedContainer(c docker.APIContainers) bool {
	host, dir, _ := strings.Cut(c.Labels[label], ":")
	here, _ := os.Hostname()
	if host != here || !abandoned(dir) {
		return false
	}
	if _, err := os.Stat(dir); err != nil { // its owner may be using a different /tmp, and may run for a day
		return time.Since(time.Unix(c.Created, 0)) >= 25*time.Hour
	}
	return true
}

// Clean removes the containers and directories of crashed runs and returns how many. Start calls
// it.
func Clean(ctx context.Context) (removed int, err error) {
	removed, err = RemoveAbandonedContainers(ctx)
	locks, _ := filepath.Glob(filepath.Join(os.TempDir(), "quorumlock-*", "lock"))
	for _, name := range locks {
		if dir := filepath.Dir(name); err == nil && abandoned(dir) {
			err = os.RemoveAll(dir)
			removed++
		}
	}
	if err != nil {
		err = fmt.Errorf("clean up after crashed runs: %w", err)
	}
	return removed, err
}

// RemoveAbandonedContainers removes the containers of crashed runs and returns how many. It keeps
// their directories, so a later call still recognizes a container that was being created.
func RemoveAbandonedContainers(ctx context.Context) (removed int, err error) {
	pool, noEngine := engine(ctx)
	if noEngine != nil {
		return 0, nil
	}
	list, err := pool.Client.ListContainers(docker.ListContainersOptions{
		All: true, Filters: map[string][]string{"label": {label}}, Context: ctx,
	})
	list = slices.DeleteFunc(list, func(c docker.APIContainers) bool { return !abandonedContainer(c) })
	errs := parallel.Map(list, func(c docker.APIContainers) error { return removeContainer(ctx, pool, c.ID) })
	return len(list), errors.Join(append(errs, err)...)
}
