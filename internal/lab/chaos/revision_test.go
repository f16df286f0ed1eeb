package chaos

import (
	"os/exec"
	"strings"
	"testing"
)

// Only revisions that follow the list of nodes are expected to do so, and only those that support
// readers and Spread are asked to use them.
func TestFollows(t *testing.T) {
	if err := exec.Command("git", "cat-file", "-e", "b3b8feb").Run(); err != nil {
		t.Skip("the repository lacks the released revisions: ", err)
	}
	for revision, want := range map[string]bool{"b3b8feb": false, "ebae553": true, "HEAD": true, "--help": false} {
		if got := Follows(t.Context(), revision); got != want {
			t.Errorf("%s: got %v, want %v", revision, got, want)
		}
	}
	for revision, want := range map[string]bool{"ebae553": false, "470ac10": true, "HEAD": true} {
		if got := Shares(t.Context(), revision); got != want {
			t.Errorf("%s: has readers and Spread: got %v, want %v", revision, got, want)
		}
	}
}

// An invalid revision is rejected rather than passed to git as an option.
func TestBuildRefuses(t *testing.T) {
	if _, err := Build(t.Context(), "--all"); err == nil || !strings.Contains(err.Error(), "revision --all: not found in this repository") {
		t.Errorf("got %v", err)
	}
}
