package timing

import (
	"testing"
	"time"
)

func TestLag(t *testing.T) {
	const ms = time.Millisecond
	var l Lag
	for _, step := range []struct {
		what          string
		due, at, want time.Duration // in ms
	}{
		{"on time", 10_000, 10_020, 0},
		{"late", 10_270, 13_270, 3000},
		{"late again", 13_520, 17_520, 7000},
		{"just after the stall", 17_770, 17_770, 7000},
		{"long after it", 20_000, 20_000, 0},
		{"a new stall", 21_000, 21_300, 300},
	} {
		l.Expect(step.due * ms)
		before := l.Recent(step.at * ms) // Other goroutines may run before the timer does.
		l.Fired(step.at * ms)
		if after := l.Recent(step.at * ms); before != step.want*ms || after != before {
			t.Errorf("%s: got %v and then %v, want %v", step.what, before, after, step.want*ms)
		}
	}
}
