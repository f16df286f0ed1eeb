package command

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// This file inspects the processes of this machine: through /proc on Linux, and with ps and lsof
// elsewhere.

const hasProcFS = runtime.GOOS == "linux"

// process describes one process.
type process struct {
	pid, parent, group int
	name               string
	state              byte               // such as T for stopped, or Z for a zombie
	handlesTERM        bool               // it has a handler for SIGTERM; true if that is unknown
	status             syscall.WaitStatus // the exit status, if the process is a zombie
}

// processes lists processes by the IDs of their parents.
type processes map[int][]process

// processTable lists all processes except zombies.
func processTable() processes {
	list := listWithPS
	if hasProcFS {
		list = listWithProcFS
	}

	table := processes{}
	for _, p := range list() {
		if p.state != 'Z' {
			table[p.parent] = append(table[p.parent], p)
		}
	}
	return table
}

func listWithPS() (all []process) {
	out, _ := exec.Command("ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid=", "-o", "pgid=", "-o", "ucomm=").Output()
	for line := range strings.Lines(string(out)) {
		p := process{handlesTERM: true}
		var state string
		if n, _ := fmt.Sscan(line, &p.pid, &state, &p.parent, &p.group, &p.name); n >= 4 {
			p.state = state[0]
			all = append(all, p)
		}
	}
	return all
}

func listWithProcFS() (all []process) {
	dirs, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range dirs {
		pid, _ := strconv.Atoi(filepath.Base(dir))
		if p, exists := readProcess(pid); exists {
			all = append(all, p)
		}
	}
	return all
}

// readProcess parses /proc/PID/stat, which has the form PID (NAME) STATE PARENT GROUP ... See proc(5).
func readProcess(pid int) (p process, exists bool) {
	const state, parent, group, caught, exitCode = 0, 1, 2, 31, 49
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	nameStart := bytes.IndexByte(stat, '(')
	nameEnd := bytes.LastIndexByte(stat, ')') // a name may contain anything
	fields := strings.Fields(string(stat[nameEnd+1:]))
	if nameStart < 0 || len(fields) <= exitCode {
		return p, false
	}

	number := func(field int) int {
		n, _ := strconv.Atoi(fields[field])
		return n
	}
	return process{
		pid:         pid,
		parent:      number(parent),
		group:       number(group),
		name:        string(stat[nameStart+1 : nameEnd]),
		state:       fields[state][0],
		handlesTERM: number(caught)&(1<<(syscall.SIGTERM-1)) != 0,
		status:      syscall.WaitStatus(number(exitCode)),
	}, true
}

// below returns the children of a process, then their children, and so on.
func (table processes) below(pid int) []process {
	found := slices.Clone(table[pid])
	visited := map[int]bool{pid: true} // the listing is not atomic, so it could contain a cycle
	for i := 0; i < len(found); i++ {
		if next := found[i].pid; !visited[next] {
			visited[next] = true
			found = append(found, table[next]...)
		}
	}
	return found
}

// descendants returns the IDs of the processes below root, parents first.
func descendants(root int) (pids []int) {
	// Where the kernel lists a thread's children, that is much faster than reading all processes.
	if _, err := os.Stat(fmt.Sprintf("/proc/%d/task/%[1]d/children", root)); err != nil {
		for _, p := range processTable().below(root) {
			pids = append(pids, p.pid)
		}
		return pids
	}

	pids = []int{root}
	for i := 0; i < len(pids); i++ {
		for _, thread := range threadsOf(pids[i]) {
			children, _ := os.ReadFile(thread + "/children")
			for field := range strings.FieldsSeq(string(children)) {
				if pid, _ := strconv.Atoi(field); !slices.Contains(pids, pid) {
					pids = append(pids, pid)
				}
			}
		}
	}
	return pids[1:]
}

// threadsOf returns the /proc directories of a process's threads.
func threadsOf(pid int) (dirs []string) {
	threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
	for _, thread := range threads {
		dirs = append(dirs, fmt.Sprintf("/proc/%d/task/%s", pid, thread.Name()))
	}
	return dirs
}

// argumentsOf returns the command line of a process. Without /proc, it returns nil.
func argumentsOf(pid int) []string {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return strings.FieldsFunc(string(line), func(r rune) bool { return r == 0 })
}

// isRunnable reports whether a thread of the process is running or waiting for a CPU. Without /proc,
// it reports false.
func isRunnable(pid int) bool {
	return slices.ContainsFunc(threadsOf(pid), func(thread string) bool {
		stat, _ := os.ReadFile(thread + "/stat")
		return bytes.HasPrefix(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" R"))
	})
}

// connectedBy returns the candidate process that has the client side of a connection open, or 0.
func connectedBy(c tap.Connection, candidates []int) int {
	if !hasProcFS {
		out, _ := exec.Command("lsof", "-t", "-nP", "-iTCP@"+c.Client.String()).Output()
		for field := range strings.FieldsSeq(string(out)) {
			if pid, _ := strconv.Atoi(field); slices.Contains(candidates, pid) {
				return pid
			}
		}
		return 0
	}

	socket := fmt.Sprintf("socket:[%d]", socketInode(c))
	if socket == "socket:[0]" { // some sandboxes do not support the query
		socket = socketName(c)
	}
	for _, pid := range candidates { // parents come first: a child may have inherited the socket
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
		for _, file := range files {
			if name, err := os.Readlink(file); err == nil && name == socket {
				return pid
			}
		}
	}
	return 0
}

// socketName returns how /proc/PID/fd names the client's end of a connection, or "".
func socketName(c tap.Connection) string {
	const local, remote, state, inode, established = 1, 2, 3, 9, "01"
	from := fmt.Sprintf(":%04X", c.Client.Port())
	to := fmt.Sprintf(":%04X", c.Proxy.Port())

	for _, table := range []string{"/proc/net/tcp", "/proc/net/tcp6"} {
		text, _ := os.ReadFile(table)
		for line := range strings.Lines(string(text)) {
			if !strings.Contains(line, from) {
				continue
			}
			f := strings.Fields(line)
			isEstablished := len(f) > inode && f[state] == established
			if isEstablished && strings.HasSuffix(f[local], from) && strings.HasSuffix(f[remote], to) {
				return "socket:[" + f[inode] + "]"
			}
		}
	}
	return ""
}

// openDescendant returns a handle for a process, or nil unless it descends from root. On Linux the
// handle is a pidfd, which is opened before the check: it cannot reach a process that reuses the ID.
func openDescendant(root, pid int) *os.Process {
	p, err := os.FindProcess(pid)
	if err != nil {
		return nil
	}
	if !slices.Contains(descendants(root), pid) {
		_ = p.Release()
		return nil
	}
	return p
}
