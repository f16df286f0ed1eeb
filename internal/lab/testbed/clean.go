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

// label is on every container of ours. Its value is the machine's name and the directory of the
// run: HOST:/tmp/quorumlock-1.
const label = "quorumlock"

// ownedDir makes a temporary directory that Clean removes when this process has ended, or has
// closed lock, the descriptor of a locked file in it.
func ownedDir() (dir string, lock int, err error) {
	dir, err = os.MkdirTemp("", "quorumlock-")
	if err == nil {
		dir, err = filepath.Abs(dir) // for processes with another working directory
	}
	if err != nil {
		return "", 0, err
	}
	name := filepath.Join(dir, "lock")
	// No os.File, which would be closed when nothing refers to it.
	lock, err = syscall.Open(name+".new", syscall.O_CREAT|syscall.O_RDWR|syscall.O_CLOEXEC, 0o600)
	if err == nil {
		err = syscall.Flock(lock, syscall.LOCK_EX)
	}
	if err == nil {
		err = os.Rename(name+".new", name) // Clean sees the file when it is locked
	}
	if err != nil {
		return "", 0, errors.Join(err, os.RemoveAll(dir))
	}
	return dir, lock, nil
}

// abandoned reports whether the process that made a directory has ended.
func abandoned(dir string) bool {
	fd, err := syscall.Open(filepath.Join(dir, "lock"), syscall.O_RDWR|syscall.O_CLOEXEC, 0)
	if err != nil {
		return errors.Is(err, syscall.ENOENT)
	}
	defer syscall.Close(fd)
	return syscall.Flock(fd, syscall.LOCK_EX|syscall.LOCK_NB) == nil
}

// abandonedContainer reports whether a process of this machine has made a container, and has ended.
func abandonedContainer(c docker.APIContainers) bool {
	host, dir, _ := strings.Cut(c.Labels[label], ":")
	here, _ := os.Hostname()
	if host != here || !abandoned(dir) {
		return false
	}
	if _, err := os.Stat(dir); err != nil { // its process may have another /tmp, and run for a day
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
