package command

import (
	"fmt"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/stale"
)

// This file decides whether a run had enough stale holders to reveal missing fencing.

// staleGap explains why there were too few stale holders. It returns "" if there were enough.
func (e *evidence) staleGap() string {
	const compete = "Run at least two instances, each with its own Locker, that want the same key at the same time. " + noRivalBugs
	kinds := e.kindsWhere(func(k KeyKind) bool { return k.Selected && k.canBeStale() })
	switch {
	case e.Mode != Fenced:
		return "Nothing was tested: the command's locks have no fencing tokens. For Plain mode and other libraries, use paused-holder."
	case len(kinds) == 0:
		return "Nothing was tested: " + staleLimits + "."
	case e.Overlaps == 0:
		return sentences("Nothing was tested: no holds overlapped.", compete, e.omittedText())
	}

	anyTested := slices.ContainsFunc(kinds, e.hasEnoughOverlaps)
	untested := slices.DeleteFunc(kinds, func(k KeyKind) bool { return e.hasEnoughOverlaps(k) || anyTested && k.isOnlyAtStartup() })
	if len(untested) == 0 {
		return ""
	}

	k := untested[0]
	needed := e.overlapsNeeded(k)
	text := fmt.Sprintf("Too few overlaps to reveal missing fencing: %s had %d, and needs %d.", chaos.Quote(k.Pattern), k.Takeovers, needed)
	if len(untested) > 1 {
		text += fmt.Sprintf(" There were also too few on %s.", kindNames(untested[1:]))
	}

	advice := compete
	if k.Takeovers > 0 { // This is twice the estimate, because the rate varies.
		advice = fmt.Sprintf("Make the command compete for it %d times as often, or for that much longer.", divideUp(2*needed, k.Takeovers))
	}
	if anyTested {
		advice += " " + keyAdvice
	}
	return sentences(text, advice, e.omittedText())
}

// canBeStale reports whether competing for a kind leads to stale holders. Package stale leaves jobs, semaphores
// and tickets alone, readers do not exclude each other, and the members of Spread avoid each other's keys.
func (k KeyKind) canBeStale() bool {
	return k.uses.Any(tap.Writer) && !k.uses.Any(tap.Ticket|tap.Spread)
}

// staleLimits lists the uses for which canBeStale is false. The help and the manual repeat it.
const staleLimits = "stale-holder does not test semaphores, tickets, Once, Spread, or keys that have only readers"

// isOnlyAtStartup reports whether each instance held a kind briefly when it started, so that a longer run has no more holds.
func (k KeyKind) isOnlyAtStartup() bool { return k.atStartup && !k.required }

func (t *Tested) hasEnoughOverlaps(k KeyKind) bool { return k.Takeovers >= t.overlapsNeeded(k) }

// overlapsNeeded returns how many overlaps make it unlikely that missing fencing goes unnoticed.
func (t *Tested) overlapsNeeded(k KeyKind) int {
	if t.keepsLeading(k) {
		return 1
	}

	// Scheduling delays hardly affect long work, so a second of it is worth many brief overlaps.
	work := max(k.Typical, 1)
	despiteDelays := min(stale.Enough, divideUp(time.Second, work))

	// But a long hold may contain only a brief update, which needs the right order. Two instances that
	// compete for the manual's 10 s overlap for about 4 s.
	inEveryOrder := min(stale.Orders, divideUp(4*time.Second, work))
	return max(despiteDelays, inEveryOrder)
}

// keepsLeading reports whether a kind is that of a leader whose term outlasted its lease. It is stale only once.
func (t *Tested) keepsLeading(k KeyKind) bool {
	// Instances that each run one long task resemble leaders, but without faults they take turns.
	before := t.inBaseline(k.Pattern)
	tookTurns := before.Longest < (before.last-before.first)*2/3
	return t.isLeader(k) && k.Longest >= k.TTL && !tookTurns
}

func divideUp[T int | time.Duration](a, b T) int { return int((a + b - 1) / b) }
