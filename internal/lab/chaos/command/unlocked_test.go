package command

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/redlock"
)

// Any ErrUnlocked from CheckHeld fails a run and is quoted, unless the user skips the check.
func TestLoggedUnlockedAccess(t *testing.T) {
	const lost = `redlock: check held "k": lease lost` + "\n"
	bug := redlock.CheckHeld(t.Context(), "orders/1").Error() + "\n"

	for name, c := range map[string]struct {
		evidence evidence
		exitCode int
		output   string
		harmless bool
	}{
		"long before the end":   {output: bug + strings.Repeat("ok\n", 2*keptLines)},
		"wrapped, in JSON":      {output: fmt.Sprintf(`{"err":%q}`, "save: "+bug)},
		"quoted twice":          {output: strconv.Quote(strconv.Quote(bug))},
		"as a log message":      {output: "ERROR " + bug},
		"late in a line":        {output: strings.Repeat("x", 1000) + bug},
		"second in its line":    {output: strconv.Quote(strings.Repeat(lost, 10) + bug)},
		"in a test that passes": {output: "=== RUN   TestA\n    a_test.go:1: " + bug + "--- PASS: TestA\n"},
		"after Unlock":          {output: `redlock: check held "orders/1": the lease has already been unlocked`},
		"under another key":     {output: `redlock: check held "orders/1": the context has a lease only on "k"`},
		"a control character":   {output: "redlock: check held \"orders/1\a\": the context has no lease"},

		"without faults":         {evidence: evidence{unplanned: true}, output: bug},
		"before an interrupt":    {evidence: evidence{interrupted: true}, output: bug},
		"beside another failure": {exitCode: 1, output: bug + strings.Repeat("sold twice\n", LastLines)},

		"a lost lease":      {output: lost, harmless: true},
		"a closed locker":   {output: `redlock: check held "k": the locker has been closed`, harmless: true},
		"a repeated Unlock": {output: "redlock: unlock: lease unlocked", harmless: true},
	} {
		judge := func(output string, skips bool) (history.Outcome, *Tested) {
			e := c.evidence
			e.Tested = &Tested{FirstLock: 1, Faults: 1, ExitCode: c.exitCode, digest: digestOf(output), skipsUnlocked: skips,
				baseline: &Tested{digest: digestOf(output)}}
			return e.decide(), e.Tested
		}

		usual, _ := judge("", false)
		if got, result := judge(c.output, true); got != usual || result.Finding != "" || !strings.Contains(result.Conclusion, UnlockedCheck) {
			t.Errorf("%s, skipped: got %s, want %s: %s", name, got, usual, result.Conclusion)
		}

		got, result := judge(c.output, false)
		if c.harmless {
			if got != history.Pass || strings.Contains(result.Conclusion, UnlockedCheck) {
				t.Errorf("%s: got %s: %s", name, got, result.Conclusion)
			}
			continue
		}

		isQuoted := strings.Contains(result.Conclusion, "orders/1") && !strings.Contains(result.Conclusion, "\a")
		if got != history.Fail || result.Diagnosis != UnlockedAccess || !isQuoted || !strings.Contains(result.Conclusion, UnlockedCheck) {
			t.Errorf("%s: got %s and the diagnosis %q: %s", name, got, result.Diagnosis, result.Conclusion)
		}
		excerpt := fmt.Sprintf("%.200s", fmt.Sprint(result.Excerpt()))
		if !strings.Contains(excerpt, "orders/1") || c.exitCode != 0 && !strings.Contains(excerpt, "sold twice") {
			t.Errorf("%s: got the excerpt %s", name, excerpt)
		}
	}
}
