package runner

import (
	"fmt"
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// This file keeps redlock spread within its process's resource limits. A process that runs out of
// file descriptors cannot read its list or reconnect to a node, and its watchdogs crash if they run
// out of threads.

const (
	// filesPerWorker covers the two pipes to the watchdog and the watchdog's process handle.
	filesPerWorker = 3
	// filesPerNode covers the request connection, the notification connection, and a replacement for
	// either.
	filesPerNode = 3
	// spareFiles covers the --list command, starting one watchdog, DNS lookups and --stop.
	spareFiles = 20

	// threadsPerWorker allows 12 threads for the watchdog and 4 for the worker. [roomForWorker]
	// accounts for workers that use more.
	threadsPerWorker = 16
	// spareTasks is the number of threads and processes reserved for redlock itself and the --list
	// command.
	spareTasks = 16
)

// headroom is the unused part of a system resource limit.
type headroom struct {
	free int
	name string // describes the limit, its value and how to raise it
}

// unlimited is the headroom when there is no limit.
var unlimited = headroom{free: math.MaxInt32}

// workerLimit is the maximum number of workers in a process. It is not safe for concurrent use.
type workerLimit struct {
	workers int    // 0 means unlimited
	cause   string // the system limit responsible; empty if --max-workers applies
	warned  bool
}

// workerLimit returns the lower of --max-workers and the number that the system limits allow. It
// returns an error if they do not allow even one worker.
func (s *spread) workerLimit(nodes int) (*workerLimit, error) {
	limit := &workerLimit{workers: s.MaxWorkers}
	for _, resource := range []struct {
		headroom
		spare, perWorker int
	}{
		{freeFiles(), spareFiles + filesPerNode*nodes, filesPerWorker},
		{freeTasks(math.MaxInt32), spareTasks, threadsPerWorker},
	} {
		workers := (resource.free - resource.spare) / resource.perWorker
		switch {
		case resource.headroom == unlimited:
		case workers < 1:
			return nil, fmt.Errorf("cannot start a worker within %s", resource.name)
		case limit.workers == 0 || workers < limit.workers:
			limit.workers = workers
			limit.cause = resource.name
		}
	}
	return limit, nil
}

// warnIfBelow logs a warning, once, if a system limit would prevent this process from running a
// worker for every line.
func (l *workerLimit) warnIfBelow(lines int, log func(string)) {
	isBinding := l.cause != "" && lines > l.workers
	if isBinding && !l.warned {
		l.warned = true
		log(fmt.Sprintf("the number of workers on this host is capped at %d by %s", l.workers, l.cause))
	}
}

// roomForWorker returns an error if starting another worker would exhaust the thread limit. The limit
// computed at startup does not rule this out, because workers may use many threads and other programs
// share the limit.
func roomForWorker() error {
	const needed = threadsPerWorker + spareTasks/2
	if tasks := freeTasks(needed); tasks.free < needed {
		return fmt.Errorf("cannot start a worker within %s", tasks.name)
	}
	return nil
}

// freeFiles returns how many more files this process may open.
func freeFiles() headroom {
	var limit unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &limit) != nil || limit.Cur >= math.MaxInt32 {
		return unlimited
	}
	return headroom{
		free: int(limit.Cur) - openFiles(),
		name: fmt.Sprintf("the limit of %d open files: raise LimitNOFILE or ulimit -n", limit.Cur),
	}
}

// openFiles returns the number of files that this process has open, or 0 if that is unknown.
func openFiles() int {
	dir, err := os.Open("/dev/fd")
	if err != nil {
		return 0
	}
	defer dir.Close()

	// If the file system reports no type for an entry, ReadDir calls lstat on it, and stops at the first
	// error. On macOS, that call acts on the descriptor itself, and can fail.
	names, _ := dir.Readdirnames(0)
	return len(names)
}
