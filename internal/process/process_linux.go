package process

import "golang.org/x/sys/unix"

// AdoptOrphans makes this process the parent of its orphaned descendants, so that it can find and wait for them.
func AdoptOrphans() { _ = unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }

// Tied returns attr for a child that the kernel kills if this process dies.
func Tied(attr unix.SysProcAttr) *unix.SysProcAttr {
	attr.Pdeathsig = unix.SIGKILL
	return &attr
}
