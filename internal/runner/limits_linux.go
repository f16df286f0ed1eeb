package runner

import (
	"fmt"
	"math"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// freeTasks returns how many more threads and processes this process and its children may start. If
// the result is at least enough, it may be an underestimate, because an exact count requires scanning
// /proc.
func freeTasks(enough int) headroom {
	groups, _ := os.ReadFile("/proc/self/cgroup")
	return lower(freeTasksOfCgroup("/sys/fs/cgroup", string(groups)), freeTasksOfUser(enough))
}

func lower(a, b headroom) headroom {
	if b.free < a.free {
		return b
	}
	return a
}

// freeTasksOfCgroup returns the smallest headroom among a cgroup and its ancestors. groups is the
// contents of /proc/self/cgroup, in cgroup v1 or v2 format.
func freeTasksOfCgroup(mount, groups string) headroom {
	lowest := unlimited
	for line := range strings.Lines(groups) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(fields) < 3 {
			continue
		}
		controllers := fields[1] // empty in cgroup v2
		if controllers != "" && !slices.Contains(strings.Split(controllers, ","), "pids") {
			continue
		}

		for group := path.Clean("/" + fields[2]); ; group = path.Dir(group) {
			dir := path.Join(mount, controllers, group)
			limit, isLimited := readNumber(path.Join(dir, "pids.max"))
			if used, known := readNumber(path.Join(dir, "pids.current")); isLimited && known {
				name := fmt.Sprintf("the cgroup limit of %d threads: raise TasksMax or pids.max", limit)
				lowest = lower(lowest, headroom{limit - used, name})
			}
			if group == "/" {
				break
			}
		}
	}
	return lowest
}

func readNumber(file string) (number int, ok bool) {
	text, _ := os.ReadFile(file)
	number, err := strconv.Atoi(strings.TrimSpace(string(text)))
	return number, err == nil
}

// freeTasksOfUser returns the headroom of RLIMIT_NPROC, which counts all of the user's threads and
// does not apply to root.
func freeTasksOfUser(enough int) headroom {
	var limit unix.Rlimit
	if os.Getuid() == 0 || unix.Getrlimit(unix.RLIMIT_NPROC, &limit) != nil || limit.Cur >= math.MaxInt32 {
		return unlimited
	}
	name := fmt.Sprintf("the per-user limit of %d threads: raise LimitNPROC or ulimit -u", limit.Cur)
	if all, known := threadsOfMachine(); known && int(limit.Cur)-all >= enough {
		return headroom{int(limit.Cur) - all, name}
	}
	return headroom{int(limit.Cur) - threadsOfUser(), name}
}

func threadsOfMachine() (threads int, known bool) {
	text, _ := os.ReadFile("/proc/loadavg")
	_, behindSlash, _ := strings.Cut(string(text), "/") // "0.20 0.18 0.12 RUNNING/ALL 11206"
	_, err := fmt.Sscan(behindSlash, &threads)
	return threads, err == nil && threads > 0
}

func threadsOfUser() (threads int) {
	entries, _ := os.ReadDir("/proc")
	for _, entry := range entries {
		var tasks syscall.Stat_t
		isProcess := strings.Trim(entry.Name(), "0123456789") == ""
		if isProcess && syscall.Stat("/proc/"+entry.Name()+"/task", &tasks) == nil && int(tasks.Uid) == os.Getuid() {
			threads += max(1, int(tasks.Nlink)-2) // the directory has one link per thread, plus two
		}
	}
	return threads
}
