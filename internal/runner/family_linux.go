package runner

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
)

// This file reads what family.go needs from /proc. See proc(5).

// childrenOf returns the PIDs of a process's children, including zombies.
func childrenOf(pid int) []int { return childLister()(pid) }

// childLister returns the best implementation of childrenOf for this machine.
var childLister = sync.OnceValue(func() func(pid int) []int {
	self := strconv.Itoa(os.Getpid())
	if listed, _ := os.Readlink("/proc/self"); listed != self {
		// /proc belongs to another PID namespace, so its numbers would be those of strangers.
		return func(int) []int { return nil }
	}
	if _, err := os.Stat("/proc/self/task/" + self + "/children"); err != nil {
		return searchForChildren // The kernel was built without CONFIG_PROC_CHILDREN.
	}
	return readChildren
})

// readChildren reads the kernel's lists of each thread's children. Its cost does not depend on the number
// of processes on the machine, which matters when hundreds of watchdogs call it at once.
func readChildren(pid int) (pids []int) {
	for _, thread := range numbersIn(fmt.Sprintf("/proc/%d/task", pid)) {
		list, _ := os.ReadFile(fmt.Sprintf("/proc/%d/task/%d/children", pid, thread)) // The thread may have exited.
		pids = append(pids, numbers(strings.Fields(string(list)))...)
	}
	return pids
}

// searchForChildren reads the parent of every process on the machine.
func searchForChildren(pid int) (pids []int) {
	for _, other := range numbersIn("/proc") {
		if parentIn(statOf(other)) == pid {
			pids = append(pids, other)
		}
	}
	return pids
}

// statOf returns the contents of /proc/PID/stat, or "" if they cannot be read.
func statOf(pid int) string {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return string(stat)
}

// parentIn returns the parent's PID from the result of statOf, or 0 if there is none.
func parentIn(stat string) int {
	const parentField = 4
	parent, _ := strconv.Atoi(fieldIn(stat, parentField))
	return parent
}

// startOf returns the time at which a process started, or unknownStart if it is gone or cannot be inspected.
func startOf(pid int) startTicks {
	const startField = 22
	ticks, _ := strconv.ParseInt(fieldIn(statOf(pid), startField), 10, 64)
	return startTicks(ticks)
}

// fieldIn returns a field from the result of statOf, or "" if there is none. That has the form
// "PID (NAME) STATE PARENT ...", and the name may contain anything. The state is field 3.
func fieldIn(stat string, number int) string {
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:])
	if number-3 >= len(fields) {
		return ""
	}
	return fields[number-3]
}

// numbersIn returns the entries of a directory whose names are numbers.
func numbersIn(path string) []int {
	dir, err := os.Open(path)
	if err != nil {
		return nil
	}
	defer dir.Close()

	names, _ := dir.Readdirnames(0)
	return numbers(names)
}

// numbers parses the words that are numbers.
func numbers(words []string) (all []int) {
	for _, word := range words {
		if number, err := strconv.Atoi(word); err == nil {
			all = append(all, number)
		}
	}
	return all
}

// nameOf returns the name of the program that a process is running.
func nameOf(pid int) string {
	name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", pid))
	return strings.TrimSuffix(string(name), "\n")
}

// isWatchdog reports whether the process with the given PID and name is running [Watchdog].
func isWatchdog(pid int, name string) bool {
	// Reading the arguments of a process that hangs in the kernel can block, so check its name first. That
	// comes from the path that self returns.
	if name != "exe" {
		return false
	}
	args, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return strings.HasPrefix(string(args), watchdogName+"\x00"+WatchdogVerb+"\x00")
}
