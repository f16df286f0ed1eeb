package main

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

// The rerun command fits in a terminal, and a shell parses it into the original arguments.
func TestRerunText(t *testing.T) {
	command := "redlock chaos" + strings.Repeat(" --fault kill:2@2s+2s", 7) + ` -- sh -c 'echo '\''a  b'\''; sleep 1; echo and some more words' ''`
	text := rerunText(command)
	fits(t, text)
	arguments := func(line string) string {
		out, err := exec.Command("sh", "-c", "printf '[%s]' "+line).Output()
		return fmt.Sprint(string(out), err)
	}
	if got, want := arguments(text), arguments("rerun "+command); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
