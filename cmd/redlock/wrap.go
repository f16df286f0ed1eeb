package main

import (
	"io"
	"strings"

	"github.com/spf13/cobra"
)

// wrapOnTerminal wraps the text that cmd prints on a terminal. In a log, each message stays on one line.
func wrapOnTerminal(cmd *cobra.Command, _ []string) {
	if isTerminal(cmd.ErrOrStderr()) {
		cmd.SetErr(lineWrapper{cmd.ErrOrStderr()})
	}
	if asJSON, _ := cmd.Flags().GetBool("json"); !asJSON && isTerminal(cmd.OutOrStdout()) {
		cmd.SetOut(lineWrapper{cmd.OutOrStdout()})
	}
}

// lineWrapper formats each line as an [entry] that is labeled with its first word. Every write must
// consist of whole lines.
type lineWrapper struct{ w io.Writer }

func (l lineWrapper) Write(text []byte) (int, error) {
	var wrapped string
	for line := range strings.Lines(string(text)) {
		label, rest, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
		wrapped += entry(label, plain, rest)
	}
	if _, err := io.WriteString(l.w, wrapped); err != nil {
		return 0, err
	}
	return len(text), nil
}
