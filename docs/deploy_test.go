package docs

import (
	"regexp"
	"strings"
	"testing"
)

// Each setup has a complete redis.conf that a reader can copy, so the permissions of the locks user appear in
// all three. They must not drift apart.
func TestSetupsGrantTheSamePermissions(t *testing.T) {
	lines := regexp.MustCompile(`(?m)^user locks .* ~quorumlock:\* (.*)`).FindAllStringSubmatch(Deploy, -1)
	if len(lines) != 3 {
		t.Fatalf("got %d lines for the locks user, want one for each setup", len(lines))
	}

	want := lines[0][1]
	for _, line := range lines[1:] {
		if got := strings.TrimSuffix(line[1], " +cluster|slots"); got != want {
			t.Errorf("got the permissions %s, want %s", got, want)
		}
	}
}
