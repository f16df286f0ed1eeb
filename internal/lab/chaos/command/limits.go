package command

import (
	"fmt"
	"slices"

	"github.com/quorumlock/quorumlock/internal/stale"
)

// This file says what a successful run did not test, where that is a limit of chaos or the user's choice.
// Unlike a blind spot, it does not keep an audit from passing.

// omittedText returns the limits that apply to this run, or "".
func (e *evidence) omittedText() string {
	switch {
	case e.staleHolders:
		return e.omittedStaleHolders()
	case e.holderFaults:
		return e.omittedHolders()
	case e.testsWaits:
		return e.omittedInOutage()
	}
	return ""
}

func (e *evidence) omittedStaleHolders() string {
	var beyond, atStartup, long []KeyKind
	for _, k := range e.Keys {
		switch {
		case !k.Selected:
		case !k.canBeStale():
			beyond = append(beyond, k)
		case !e.hasEnoughOverlaps(k):
			if k.isOnlyAtStartup() && slices.ContainsFunc(e.Keys, e.hasEnoughOverlaps) {
				atStartup = append(atStartup, k)
			}
		case k.Takeovers < stale.Orders && !e.keepsLeading(k):
			long = append(long, k)
		}
	}

	return sentences(
		about(beyond, "Not tested: %s, because "+staleLimits+"."),
		about(atStartup, "Not tested: %s, which the command locks only at startup."),
		about(long, "Not tested: a brief update within the long holds of %s, which needs four overlaps."),
	)
}

func (e *evidence) omittedHolders() string {
	var waived string
	if e.skipsUnseenWork && e.unseenWork() != "" {
		waived = "Not seen: when work stops. Only the command's exit status shows that (--skip " + UnseenWork + ")."
	}

	return sentences(
		waived,
		about(e.kindsWhere(e.isTooShort), "Work on %s went untested, because it ends before a rival can take over."),
		about(e.neverReleased(), "The command never released %s, so chaos did not treat such keys as locks."),
	)
}

func (e *evidence) omittedInOutage() string {
	var errors, recovery string
	if e.Mode == "" {
		errors = "Not seen: another library's errors. Make sure its calls give up in 20s."
	}
	hasResumed := func(k wantedKind) bool { return k.resumed }
	if e.healthy.outages > 0 && !slices.ContainsFunc(e.wantedKinds(), hasResumed) {
		recovery = "Not tested: locking after the outage, because the command had finished."
	}
	return sentences(errors, recovery)
}

// about returns a sentence that names the kinds, or "" if there are none.
func about(kinds []KeyKind, format string) string {
	if len(kinds) == 0 {
		return ""
	}
	return fmt.Sprintf(format, kindNames(kinds))
}
