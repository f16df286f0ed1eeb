package chaos

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
)

//go:embed revision.sh
var buildRevision string

// Build returns the program redlock of another revision, for Config.Other. The working directory
// must be in a checkout of this project, with the revision in its repository: not in a shallow
// clone.
func Build(ctx context.Context, revision string) (program string, err error) {
	cmd := exec.CommandContext(ctx, "sh", "-c", buildRevision, "revision.sh", revision)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	// After SIGINT, sh removes what it has written.
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGINT) }
	out, err := cmd.Output()
	if failed, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("revision %s: %s", revision, strings.TrimSpace(string(failed.Stderr)))
	}
	return strings.TrimSpace(string(out)), err
}

// Follows reports whether a revision is ebae553 or a later one, for Config.OtherFollows. The
// working directory must be as for [Build].
func Follows(ctx context.Context, revision string) bool {
	return exec.CommandContext(ctx, "git", "merge-base", "--is-ancestor", "--end-of-options", "ebae553", revision).Run() == nil
}
