package chaos

import (
	"os/exec"
	"testing"
)

// Only revisions whose clients follow the list of nodes are held to that.
func TestFollows(t *testing.T) {
	if err := exec.Command("git", "cat-file", "-e", "b3b8feb").Run(); err != nil {
		t.Skip("the repository lacks the released revisions: ", err)
	}
	for revision, want := range map[string]bool{"b3b8feb": false, "ebae553": true, "HEAD": true, "--help": false} {
		if got := Follows(t.Context(), revision); got != want {
			t.Errorf("%s: got %v, want %v", revision, got, want)
		}
	}
}
