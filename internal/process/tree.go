package process

import (
	"fmt"
	"maps"
	"math"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// This file finds the children and descendants of a process.

// Children returns the PIDs of a process's children, including zombies.
func Children(pid int) []int {
	if hasChildLists() {
		return readChildren(pid)
	}
	return searchForChildren(pid)
}

// isOwnProcFS reports whether /proc belongs to this PID namespace. Otherwise its numbers are those of strangers.
var isOwnProcFS = sync.OnceValue(func() bool {
	listed, _ := os.Readlink("/proc/self")
	return listed == strconv.Itoa(os.Getpid())
})

// hasChildLists reports whether the kernel was built with CONFIG_PROC_CHILDREN.
var hasChildLists = sync.OnceValue(func() bool {
	_, err := os.Stat("/proc/thread-self/children")
	return err == nil && isOwnProcFS()
})

// readChildren reads the kernel's lists of each thread's children. Its cost does not depend on the number
// of processes on the machine, which matters when hundreds of watchdogs call it at once.
func readChildren(pid int) []int {
	return numbers(strings.Fields(strings.Join(readThreads(pid, "children"), " ")))
}

// searchForChildren reads the parent of every process on the machine.
func searchForChildren(pid int) []int { return readAll().children(pid) }

// Descendants returns the processes below root, parents first, except for zombies.
func Descendants(root int) (all []Info) {
	children, read := readChildren, Read
	if !hasChildLists() {
		list := readAll
		if !HasProcFS {
			list = runPS
		}
		t := list()
		children = t.children
		read = func(pid int) Info { return t[pid] }
	}

	pids := children(root)
	seen := map[int]bool{root: true} // The listing is not atomic, so it could contain a cycle.
	for i := 0; i < len(pids); i++ {
		if p := read(pids[i]); p.PID != 0 && !p.IsZombie() && !seen[p.PID] {
			seen[p.PID] = true
			all = append(all, p)
			pids = append(pids, children(p.PID)...)
		}
	}
	return all
}

// A table describes all processes, by PID.
type table map[int]Info

func (t table) children(parent int) []int {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t)), func(pid int) bool { return t[pid].Parent != parent })
}

func readAll() table {
	t := table{}
	if isOwnProcFS() {
		for _, pid := range numbersIn("/proc") {
			t[pid] = Read(pid)
		}
	}
	return t
}

// runPS is the substitute for readAll. ps does not show signals, so every process appears to catch all of them.
func runPS() table {
	t := table{}
	out, _ := exec.Command("ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid=", "-o", "pgid=", "-o", "ucomm=").Output()
	for line := range strings.Lines(string(out)) {
		p := Info{Caught: math.MaxUint64}
		var state string
		if n, _ := fmt.Sscan(line, &p.PID, &state, &p.Parent, &p.Group, &p.Name); n >= 4 {
			p.State = state[0]
			t[p.PID] = p
		}
	}
	return t
}
