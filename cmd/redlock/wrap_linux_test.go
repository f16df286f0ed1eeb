package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Wrapping changes no words, and applies neither to JSON nor to a pipe.
func TestFailoverFitsATerminal(t *testing.T) {
	t.Setenv("TERM", "xterm")
	args := []string{"failover", "-a", "127.0.0.1:1,127.0.0.1:2"}
	_, piped := output(t, t.Context(), args...)
	if len(piped) <= report.TerminalWidth || strings.Count(piped, "\n") != 1 {
		t.Fatalf("got %q, want one long line", piped)
	}
	object, text, _ := strings.Cut(terminalOutput(t, append(args, "--json")), "\n")
	if !json.Valid([]byte(object)) || !slices.Equal(strings.Fields(text), strings.Fields(piped)) {
		t.Errorf("got %q and %q", object, text)
	}
	for line := range strings.SplitSeq(text, "\r\n") {
		if len(line) > report.TerminalWidth {
			t.Errorf("got %d columns: %s", len(line), line)
		}
	}
}

// terminalOutput runs a command line on a pseudoterminal, whose buffer the output must fit.
func terminalOutput(t *testing.T, args []string) string {
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer screen.Close()
	if err := unix.IoctlSetPointerInt(int(screen.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number, err := unix.IoctlGetUint32(int(screen.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	execute(t.Context(), args, terminal, terminal)
	_ = terminal.Close()
	text, _ := io.ReadAll(screen) // A closed terminal returns EIO instead of EOF.
	return string(text)
}
