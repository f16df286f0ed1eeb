package command

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/process"
)

// This file finds the process behind a connection: through /proc on Linux, and with lsof elsewhere.

// connectedBy returns the descendant of root that has the client side of a connection open, or 0.
func connectedBy(c tap.Connection, root int) int {
	candidates := process.Descendants(root)
	if !process.HasProcFS {
		out, _ := exec.Command("lsof", "-t", "-nP", "-iTCP@"+c.Client.String()).Output()
		for field := range strings.FieldsSeq(string(out)) {
			if pid, _ := strconv.Atoi(field); includes(candidates, pid) {
				return pid
			}
		}
		return 0
	}

	socket := fmt.Sprintf("socket:[%d]", socketInode(c))
	if socket == "socket:[0]" { // some sandboxes do not support the query
		socket = socketName(c)
	}
	for _, p := range candidates { // parents come first: a child may have inherited the socket
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", p.PID))
		for _, file := range files {
			if name, err := os.Readlink(file); err == nil && name == socket {
				return p.PID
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
	if !includes(process.Descendants(root), pid) {
		_ = p.Release()
		return nil
	}
	return p
}

func includes(all []process.Info, pid int) bool {
	return slices.ContainsFunc(all, func(p process.Info) bool { return p.PID == pid })
}
