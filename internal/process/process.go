// Package process inspects the processes of this machine, for the runner and for chaos.
//
// It reads /proc; see proc(5). On other systems, only [Descendants] finds anything.
package process

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// HasProcFS reports whether this system describes its processes in /proc.
const HasProcFS = runtime.GOOS == "linux"

// Info describes a process as it was when it was read.
type Info struct {
	PID, Parent, Group int
	Name               string             // the program's name, as ps shows it
	State              byte               // of the main thread, such as T for stopped, or Z for exited
	Started            time.Duration      // since boot
	Status             syscall.WaitStatus // the exit status of a zombie
	Ignored, Caught    Signals

	threads int
}

// IsZombie reports whether all threads of the process have exited.
func (p Info) IsZombie() bool { return p.State == 'Z' && p.threads <= 1 }

// Signals is a set of signals.
type Signals uint64

// Has reports whether the set contains s.
func (set Signals) Has(s syscall.Signal) bool { return set&(1<<(s-1)) != 0 }

// Read describes a process. It returns the zero value if the process is gone or cannot be inspected.
func Read(pid int) Info { return parseStat(readFile(pid, "stat")) }

// parseStat parses "PID (NAME) STATE PARENT ...", in which the name may contain anything.
func parseStat(stat string) Info {
	// These are the numbers of the fields in proc(5).
	const state, parent, group, threads, started, ignored, caught, exitCode = 3, 4, 5, 20, 22, 33, 34, 52
	const tick = 10 * time.Millisecond

	pid, rest, _ := strings.Cut(stat, " (")
	nameEnd := strings.LastIndexByte(rest, ')')
	fields := strings.Fields(rest[nameEnd+1:])
	if nameEnd < 0 || len(fields) <= exitCode-state {
		return Info{}
	}

	number := func(field int) uint64 {
		n, _ := strconv.ParseUint(fields[field-state], 10, 64)
		return n
	}
	p := Info{
		Parent:  int(number(parent)),
		Group:   int(number(group)),
		Name:    rest[:nameEnd],
		State:   fields[0][0],
		Started: time.Duration(number(started)) * tick,
		Status:  syscall.WaitStatus(number(exitCode)),
		Ignored: Signals(number(ignored)),
		Caught:  Signals(number(caught)),
		threads: int(number(threads)),
	}
	p.PID, _ = strconv.Atoi(pid)
	return p
}

// Name returns [Info.Name]. Unlike [Read] and [Args], it cannot block on a process that hangs in the kernel.
func Name(pid int) string { return strings.TrimSuffix(readFile(pid, "comm"), "\n") }

// Args returns the words of a process's command line that are not empty.
func Args(pid int) []string {
	return strings.FieldsFunc(readFile(pid, "cmdline"), func(r rune) bool { return r == 0 })
}

// IsRunnable reports whether a thread of the process is running or waiting for a CPU.
func IsRunnable(pid int) bool {
	isRunnable := func(stat string) bool { return parseStat(stat).State == 'R' }
	return slices.ContainsFunc(readThreads(pid, "stat"), isRunnable)
}

// readThreads returns the contents of a file for each thread of a process.
func readThreads(pid int, name string) (all []string) {
	for _, thread := range numbersIn(fmt.Sprintf("/proc/%d/task", pid)) {
		all = append(all, readFile(pid, fmt.Sprintf("task/%d/%s", thread, name)))
	}
	return all
}

// readFile returns the contents of a process's file, or "" if they cannot be read.
func readFile(pid int, name string) string {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, name))
	return string(text)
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
