package testbed

import (
	"os/exec"
	"syscall"
)

// bind configures cmd, before it is started, to die with this process. It also gives cmd its own
// process group, so that ^C reaches only this process.
func bind(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
