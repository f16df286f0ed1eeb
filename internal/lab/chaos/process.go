package chaos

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

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file inspects the processes of this machine: through /proc on Linux, and with ps and lsof
// elsewhere.

// descendants returns the IDs of the children of a process, of their children, and so on.
func descendants(root int) []int {
	children := childrenByParent()
	found := children[root]
	for i := 0; i < len(found); i++ {
		found = append(found, children[found[i]]...)
		delete(children, found[i]) // the listing is not atomic, so it could contain a cycle
	}
	return found
}

// childrenByParent lists all processes except zombies.
func childrenByParent() map[int][]int {
	children := map[int][]int{}
	add := func(line string) {
		var pid, parent int
		var state string
		if _, err := fmt.Sscan(line, &pid, &state, &parent); err == nil && state[0] != 'Z' {
			children[parent] = append(children[parent], pid)
		}
	}
	if runtime.GOOS != "linux" {
		out, _ := exec.Command("ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid=").Output()
		for line := range strings.Lines(string(out)) {
			add(line)
		}
		return children
	}
	dirs, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range dirs {
		stat, _ := os.ReadFile(dir + "/stat") // PID (NAME) STATE PARENT ...; NAME may contain anything
		add(filepath.Base(dir) + string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	}
	return children
}

// connectedBy returns which of the candidates has the client's end of a connection open, or 0.
func connectedBy(c testbed.Connection, candidates []int) int {
	if runtime.GOOS != "linux" {
		out, _ := exec.Command("lsof", "-t", "-nP", "-iTCP@"+c.Client.String()).Output()
		for field := range strings.FieldsSeq(string(out)) {
			if pid, _ := strconv.Atoi(field); slices.Contains(candidates, pid) {
				return pid
			}
		}
		return 0
	}
	socket := socketName(c)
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
func socketName(c testbed.Connection) string {
	const local, remote, state, inode, established = 1, 2, 3, 9, "01"
	from, to := fmt.Sprintf(":%04X", c.Client.Port()), fmt.Sprintf(":%04X", c.Proxy.Port())
	for _, table := range []string{"/proc/net/tcp", "/proc/net/tcp6"} {
		text, _ := os.ReadFile(table)
		for line := range strings.Lines(string(text)) {
			f := strings.Fields(line)
			if len(f) > inode && f[state] == established && strings.HasSuffix(f[local], from) && strings.HasSuffix(f[remote], to) {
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
