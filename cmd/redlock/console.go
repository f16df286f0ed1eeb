package main

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"
)

// This file keeps a pager or a stopped terminal from delaying a run with faults. Its clients and its cleanup
// would otherwise wait for the output.

// withConsole calls run with outputs that never block, and then waits until they have been read. After an
// interrupt it waits only briefly, and prints on standard error any results that have not been read.
func withConsole(cmd *cobra.Command, run func() error) error {
	stderr := newOutlet(cmd.ErrOrStderr())
	stdout := &outlet{w: cmd.OutOrStdout(), backlog: stderr.backlog}
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)
	defer cmd.SetOut(stdout.w)
	defer cmd.SetErr(stderr.w)

	// Lines for one terminal must stay in order. Otherwise, neither output may wait for the other.
	isSeparate := !isSameOutput(stdout.w, stderr.w)
	if isSeparate {
		stdout.backlog = newBacklog(lossy(stderr))
	}

	err := run()
	if isSeparate && !stdout.finish(cmd.Context()) {
		fmt.Fprintf(stderr, "redlock: %v\n%s", errNotRead, stdout.unreadResults())
	}
	stderr.finish(cmd.Context())
	return err
}

func isSameOutput(a, b io.Writer) bool {
	fileA, isFileA := a.(*os.File)
	fileB, isFileB := b.(*os.File)
	if !isFileA || !isFileB {
		return a == b
	}
	infoA, _ := fileA.Stat()
	infoB, _ := fileB.Stat()
	return os.SameFile(infoA, infoB)
}

// finish waits until everything has been written, and reports whether it has. Once ctx is done, it allows a
// second for that, and then another for the results alone.
func (b *backlog) finish(ctx context.Context) bool {
	if b.wait(ctx) {
		return true
	}
	b.skipsEvents.Store(true)
	return b.queue.Flush()
}
