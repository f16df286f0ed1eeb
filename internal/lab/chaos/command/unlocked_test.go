package command

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/redlock"
)

func TestLoggedUnlockedAccess(t *testing.T) {
	unlocked := func(key string) string { return redlock.CheckHeld(t.Context(), key).Error() + "\n" }
	bug := unlocked("orders/1")
	afterUnlock := `redlock: check held "orders/1": the lease has already been unlocked` + "\n"
	var manyKinds strings.Builder
	for i := range keptAccesses {
		manyKinds.WriteString(unlocked(strings.Repeat("k", i+1)))
	}

	for name, c := range map[string]struct {
		withoutFaults, output string
		want                  history.Outcome
		hasBlindSpot          bool
	}{
		"long before the end":   {output: bug + strings.Repeat("ok\n", 2*keptLines), want: history.Fail},
		"wrapped, in JSON":      {output: fmt.Sprintf(`{"err":%q}`, "save: "+bug), want: history.Fail},
		"quoted twice":          {output: strconv.Quote(strconv.Quote(bug)), want: history.Fail},
		"as a log message":      {output: "ERROR " + bug, want: history.Fail},
		"late in a line":        {output: strings.Repeat("x", 1000) + bug, want: history.Fail},
		"in a test that passes": {output: "=== RUN   TestA\n    a_test.go:1: " + bug + "--- PASS: TestA\n", want: history.Fail},
		"beside a provoked one": {withoutFaults: unlocked("unit"), output: unlocked("unit") + bug, want: history.Fail},
		"second in its line":    {withoutFaults: unlocked("unit"), output: strconv.Quote(unlocked("unit") + bug), want: history.Fail},

		// Random keys cannot explain another reason.
		"another reason, fewer errors":   {withoutFaults: strings.Repeat(unlocked("unit"), 5), output: unlocked("unit") + afterUnlock, want: history.Fail},
		"another reason, as many errors": {withoutFaults: unlocked("unit"), output: afterUnlock, want: history.Fail},
		"another reason, more errors":    {withoutFaults: unlocked("ann"), output: unlocked("bob") + afterUnlock, want: history.Fail},
		"another reason, many kinds": {withoutFaults: manyKinds.String() + unlocked("ann"), output: manyKinds.String() + afterUnlock,
			want: history.Fail},

		"a lost lease":            {output: `redlock: check held "k": lease lost`, want: history.Pass},
		"a closed locker":         {output: `redlock: check held "k": the locker has been closed`, want: history.Pass},
		"provoked":                {withoutFaults: bug, output: bug, want: history.Pass},
		"provoked, random keys":   {withoutFaults: unlocked("ann"), output: unlocked("bob"), want: history.Pass},
		"more often under faults": {withoutFaults: bug, output: bug + unlocked("orders/2f"), want: history.Pass, hasBlindSpot: true},
		// An additional kind without additional errors can be a bug, or a random key that has no digit.
		"fewer provoked ones": {withoutFaults: strings.Repeat(unlocked("unit"), 5), output: unlocked("unit") + bug,
			want: history.Pass, hasBlindSpot: true},
		"as many errors": {withoutFaults: strings.Repeat(unlocked("unit"), 2), output: unlocked("unit") + bug,
			want: history.Pass, hasBlindSpot: true},
		"a UUID with a group of letters": {withoutFaults: bug, output: bug + unlocked("orders/1b4e28ba-face-41d2-883f-0016d3cca427"),
			want: history.Pass, hasBlindSpot: true},
	} {
		baseline := &Tested{digest: digestOf(c.withoutFaults)}
		e := evidence{injected: 1, Tested: &Tested{FirstLock: 1, Faults: 1, digest: digestOf(c.output), baseline: baseline}}
		if got := e.decide(); got != c.want || (len(e.BlindSpots) > 0) != c.hasBlindSpot {
			t.Errorf("%s: got %s, want %s: %s", name, got, c.want, e.Conclusion)
		}

		quoted := fmt.Sprintf("%.200s", fmt.Sprint(e.Excerpt()))
		if c.want == history.Fail && (e.Diagnosis != UnlockedAccess || !strings.Contains(quoted, "orders/1")) {
			t.Errorf("%s: got the diagnosis %q and the excerpt %s", name, e.Diagnosis, quoted)
		}
	}
}

// A run without faults that was terminated proves less than one that finished.
func TestFailureAdmitsATerminatedBaseline(t *testing.T) {
	output := redlock.CheckHeld(t.Context(), "k").Error() + "\n"
	for _, terminated := range []bool{false, true} {
		baseline := &Tested{digest: digestOf(""), Terminated: terminated}
		e := evidence{injected: 1, Tested: &Tested{FirstLock: 1, Faults: 1, digest: digestOf(output), baseline: baseline}}
		if got := e.decide(); got != history.Fail || strings.Contains(e.Conclusion, "terminated") != terminated {
			t.Errorf("terminated: %v; got %s: %s", terminated, got, e.Conclusion)
		}
	}
}

func TestUnlockedAccessesAreBounded(t *testing.T) {
	var output strings.Builder
	for i := range 2 * keptAccesses {
		fmt.Fprintln(&output, redlock.CheckHeld(t.Context(), strings.Repeat("k", i+1)))
	}
	if got := digestOf(output.String()).unlocked; got.count != 2*keptAccesses || len(got.kinds) != keptAccesses {
		t.Errorf("got %d errors of %d kinds", got.count, len(got.kinds))
	}
}

// A long command that ends by itself gets the time to do so without faults, or its errors could never fail a run.
func TestBaselineDuration(t *testing.T) {
	for _, c := range []struct{ requested, finishedIn, want time.Duration }{
		{0, time.Second, longestBaseline},
		{time.Minute, 0, time.Minute},
		{time.Hour, 0, longestBaseline},
		{0, time.Hour, 2 * time.Hour},
	} {
		if got := baselineDuration(c.requested, c.finishedIn); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
