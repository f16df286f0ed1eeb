package command

import (
	"strings"
	"testing"
)

// A long hold is not the finding of a command that failed for another reason. It would hide the possible causes,
// and make an audit fail a command that is only flaky.
func TestLongHoldBesideAnotherFailure(t *testing.T) {
	for overlaps := range 2 {
		result := Tested{FirstLock: 1, ExitCode: 1, Overlaps: overlaps, Forgotten: []Forgotten{{Key: "k"}}, digest: digestOf("updates were lost")}
		e := evidence{Tested: &result, injected: overlaps}
		e.decide()

		namesCauses := strings.Contains(e.Diagnosis, "stale holder")
		if e.Finding != "" || namesCauses != (overlaps > 0) || !strings.Contains(e.Conclusion, "forgotten Unlock") {
			t.Errorf("%d overlaps: got the finding %q in: %s", overlaps, e.Finding, e.Conclusion)
		}
	}
}
