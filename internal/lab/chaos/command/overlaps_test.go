package command

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// Too few stale holders are inconclusive, unless a longer run would not help.
func TestOverlapsNeeded(t *testing.T) {
	const s = time.Second
	work := func(overlaps int, length time.Duration) KeyKind {
		k := worker("k", overlaps)
		k.Typical, k.required = length, true
		return k
	}
	leader := func(overlaps int, term time.Duration) KeyKind {
		return KeyKind{Pattern: "leader", Selected: true, Takeovers: overlaps, Longest: term, TTL: 2 * s, required: true, uses: tap.Writer}
	}
	busy := work(40, ms)
	startup := worker("migration", 1)
	startup.atStartup = true
	excluded := work(0, ms)
	excluded.Selected = false

	for name, c := range map[string]struct {
		kinds []KeyKind
		want  history.Outcome
		says  string // for a pass, its limits
	}{
		"brief work":               {[]KeyKind{work(7, 20*ms)}, history.Unknown, "had 7, and needs 8. Make the command compete for it 3 times"},
		"enough brief work":        {[]KeyKind{work(8, 20*ms)}, history.Pass, ""},
		"a second of work":         {[]KeyKind{work(5, 200*ms)}, history.Pass, ""},
		"not every order":          {[]KeyKind{work(3, s)}, history.Unknown, "had 3, and needs 4"},
		"every order":              {[]KeyKind{work(4, s)}, history.Pass, ""},
		"long work":                {[]KeyKind{work(1, 3*s)}, history.Unknown, "had 1, and needs 2"},
		"all that 10 s allow":      {[]KeyKind{work(2, 3*s)}, history.Pass, "a brief update"},
		"no overlap":               {[]KeyKind{work(0, s)}, history.Unknown, "at least two instances"},
		"beside a busy kind":       {[]KeyKind{busy, work(1, ms)}, history.Unknown, "--key"},
		"one kind has no rival":    {[]KeyKind{busy, work(0, ms)}, history.Unknown, "at least two instances"},
		"that kind is excluded":    {[]KeyKind{busy, excluded}, history.Pass, ""},
		"only a lock at startup":   {[]KeyKind{startup}, history.Unknown, "had 1"},
		"also a lock at startup":   {[]KeyKind{busy, startup}, history.Pass, `"migration", which`},
		"a leader":                 {[]KeyKind{leader(1, time.Minute)}, history.Pass, ""},
		"a leader without a rival": {[]KeyKind{busy, leader(0, time.Minute)}, history.Unknown, `"leader" had 0`},
		"one task per instance":    {[]KeyKind{leader(1, s)}, history.Unknown, "had 1"},
	} {
		e := evidence{Tested: &Tested{Mode: Fenced, FirstLock: 1, Faults: 1, staleHolders: true, Keys: c.kinds}}
		e.Overlaps = e.takeovers()
		got := e.decide()
		hasStrayLimit := c.says == "" && e.Omitted != ""
		if got != c.want || !strings.Contains(e.Conclusion, c.says) || hasStrayLimit || e.Inapplicable {
			t.Errorf("%s: got %s, want %s and %q: %s", name, got, c.want, c.says, e.Conclusion)
		}
	}
}

// The conclusion says which kinds stale holders cannot test, as the help and the manual do.
func TestKindsBeyondStaleHolders(t *testing.T) {
	const ordinary = tap.Library | tap.Outermost
	for name, uses := range map[string]tap.Uses{
		"semaphore": ordinary | tap.Semaphore, "ticket": ordinary | tap.Writer | tap.Ticket,
		"job or readers": ordinary, "Spread": ordinary | tap.Writer | tap.Spread,
	} {
		kind := KeyKind{Pattern: "b", Selected: true, uses: uses}
		e := evidence{Tested: &Tested{Mode: Fenced, FirstLock: 1, Faults: 40, Overlaps: 40, staleHolders: true, Keys: []KeyKind{worker("a", 40), kind}}}
		want := `Not tested: "b", because ` + staleLimits + "."
		if outcome := e.decide(); outcome != history.Pass || !strings.HasSuffix(e.Conclusion, want) {
			t.Errorf("%s beside a lock: got %s and %q, want a pass and %q", name, outcome, e.Conclusion, want)
		}

		e = evidence{Tested: &Tested{Mode: Fenced, FirstLock: 1, staleHolders: true, Keys: []KeyKind{kind}}}
		// One ticket exempts a whole kind, whose other holds may lack fencing, so the user must decide to skip the question.
		if outcome := e.decide(); outcome != history.Unknown || e.Inapplicable || !strings.Contains(e.Conclusion, staleLimits) {
			t.Errorf("only a %s: got %s and %q, inapplicable: %t, want an inconclusive run that says why", name, outcome, e.Conclusion, e.Inapplicable)
		}
	}

	want := strings.TrimPrefix(staleLimits, "stale-holder ")
	for _, file := range []string{"docs/chaos.md", "cmd/redlock/help/chaos-audit.txt"} {
		text, err := os.ReadFile("../../../../" + file)
		words := strings.Join(strings.Fields(strings.ReplaceAll(string(text), "`", "")), " ")
		if err != nil || !strings.Contains(words, want) {
			t.Errorf("%s does not say %q (%v)", file, want, err)
		}
	}
}

// Only the run without faults tells a leader from instances that each run one long task.
func TestLongTasksAreNoLeader(t *testing.T) {
	const s = time.Second
	k := KeyKind{Pattern: "k", Typical: 3 * s, Longest: 3 * s, TTL: 2 * s, uses: tap.Writer}
	for lockedFor, want := range map[time.Duration]int{3 * s: 1, 9 * s: 2} {
		result := Tested{baseline: &Tested{Keys: []KeyKind{{Pattern: "k", Longest: 3 * s, first: s, last: s + lockedFor}}}}
		if got := result.overlapsNeeded(k); got != want {
			t.Errorf("with holds of 3s during %v, overlapsNeeded = %d, want %d", lockedFor, got, want)
		}
	}
}
