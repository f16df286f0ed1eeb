package runner

import (
	"fmt"
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// This file keeps redlock spread within the limits of its process. A process that has used up its
// files cannot read its list or reconnect to a node, and without threads its watchdogs crash.

const (
	// filesPerWorker are the two pipes to the watchdog, and the handle of its process.
	filesPerWorker = 3
	// filesPerNode are the connections for requests and for notifications, and one that replaces
	// either.
	filesPerNode = 3
	// spareFiles are for the command of the list, the start of one watchdog, name lookups and --stop.
	spareFiles = 20

	// threadsPerWorker are 12 threads of the watchdog, and 4 for the worker. A worker that needs more
	// is noticed by [roomForWorker].
	threadsPerWorker = 16
	// spareTasks are the threads and processes that redlock itself and the command of the list may
	// still need.
	spareTasks = 16
)

// headroom is what is left of a limit of the system.
type headroom struct {
	free int
	name string // of the limit, with its value and how to raise it
}

// unlimited is the headroom where there is no limit.
var unlimited = headroom{free: math.MaxInt32}

// workerLimit is how many workers a process takes. It is not safe for concurrent use.
type workerLimit struct {
	workers int    // 0: any number
	cause   string // the limit of the system that decides; empty if the user does
	warned  bool
}

// workerLimit returns the lowest of --max-workers and of what the system allows. It returns an
// error if that is not even one worker.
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
			limit.workers, limit.cause = workers, resource.name
		}
	}
	return limit, nil
}

// warnIfBelow says once which limit of the system would keep this process from running all lines.
func (l *workerLimit) warnIfBelow(lines int, log func(string)) {
	if isBinding := l.cause != "" && lines > l.workers; isBinding && !l.warned {
		l.warned = true
		log(fmt.Sprintf("the number of workers on this host is capped at %d by %s", l.workers, l.cause))
	}
}

// roomForWorker returns an error if another worker would use up the threads. The limit from the
// start does not rule that out: workers may have many threads, and other programs share the limit.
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
	open, _ := os.ReadDir("/dev/fd")
	return headroom{
		free: int(limit.Cur) - len(open),
		name: fmt.Sprintf("the limit of %d open files: raise LimitNOFILE or ulimit -n", limit.Cur),
	}
}
