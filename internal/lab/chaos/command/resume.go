package command

import (
	"cmp"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
)

// This file finds work that stopped for good during the long outage, although the command kept running. Each
// kind of key is judged on its own, or else a leader that resumes would hide the workers that do not.
//
// Clients send no requests while they know that a majority is down, so only their errors show what they do then.

const (
	// resumeTime is how long a command may take to ask for a lock again, or to exit.
	resumeTime = 5 * time.Second
	// overtime is how much the length of the same work may differ between two runs.
	overtime = 2 * time.Second
)

// A wantedKind is a kind of key, and what the command is known to have done about it after the outage began.
type wantedKind struct {
	KeyKind
	resumed bool          // it held or asked for such a key after the outage
	gaveUp  bool          // it printed ErrNoQuorum
	waiting time.Duration // until when a call may have been waiting without a further error
}

// whyNotResumed says which kinds of keys the command stopped locking, and what to change. It returns "" if there are none.
func (e *evidence) whyNotResumed() string {
	if !e.testsWaits || e.healthy.outages == 0 {
		return ""
	}

	kinds := e.wantedKinds()
	var stopped []KeyKind
	for _, k := range kinds {
		if !k.NeverReleased && !k.resumed && e.hadTimeToResume(k, kinds) && e.hadMoreWork(k) {
			stopped = append(stopped, k.KeyKind)
		}
	}
	return about(stopped, "The command stopped asking for %s during the outage, although it kept running. If it still had work to do, "+
		"look for a worker that stops at a lock error. Otherwise, make it lock for 35s, or exit when it is done.")
}

// wantedKinds returns the kinds of keys that the command locked, and those that it locked only in the baseline.
func (e *evidence) wantedKinds() (wanted []wantedKind) {
	kinds := append(slices.Clone(e.Keys), e.missingKinds()...)
	asked := map[string]time.Duration{}
	for shape, at := range e.asked {
		pattern := kindOf(shape, kinds)
		asked[pattern] = max(asked[pattern], at)
	}

	errors := map[string]history.Span{}
	for shape, printed := range e.digest.signs.gaveUp {
		pattern := kindOf(shape, kinds)
		known := cmp.Or(errors[pattern], printed)
		errors[pattern] = history.Span{From: min(known.From, printed.From), Until: max(known.Until, printed.Until)}
	}

	outage := e.healthy.longest
	for _, k := range kinds {
		printed := errors[k.Pattern]
		w := wantedKind{KeyKind: k, gaveUp: printed.Until > e.healthy.began, waiting: outage.Until}
		if w.gaveUp { // Another call would take as long to give up as the first.
			w.waiting = printed.Until + max(0, printed.From-e.healthy.began)
		}
		// Chaos may measure the end of the outage after the command's first lock.
		w.resumed = outage.Until < e.exited && (asked[k.Pattern] > outage.Until || k.last > outage.Until-SettleTime)
		wanted = append(wanted, w)
	}
	return wanted
}

// missingKinds returns the baseline's work that this run never locked. It returns nothing if this run has
// kinds of its own, which may be the same ones under other names.
func (t *Tested) missingKinds() (missing []KeyKind) {
	isNew := func(k KeyKind) bool { return t.inBaseline(k.Pattern).Locks == 0 }
	if t.baseline == nil || slices.ContainsFunc(t.Keys, isNew) {
		return nil
	}

	for _, k := range t.baseline.Keys {
		isSame := func(other KeyKind) bool { return other.Pattern == k.Pattern }
		if k.isWork && !slices.ContainsFunc(t.Keys, isSame) {
			missing = append(missing, KeyKind{Pattern: k.Pattern})
		}
	}
	return missing
}

// hadTimeToResume reports whether the command outlived the outage for long enough to lock a kind again, or
// had already made no call for that long when it exited.
func (e *evidence) hadTimeToResume(k wantedKind, kinds []wantedKind) bool {
	patience := resumeTime + 2*e.usualPause(k.KeyKind)

	// During the outage, a goroutine that locks several kinds may not get past one of them.
	isStillTrying := func(other wantedKind) bool { return other.gaveUp && e.exited < other.waiting+patience }
	return e.healthy.up >= patience || k.gaveUp && !slices.ContainsFunc(kinds, isStillTrying)
}

// hadMoreWork reports whether the outage interrupted the work on a kind, as opposed to that work having finished.
func (e *evidence) hadMoreWork(k wantedKind) bool {
	before := e.inBaseline(k.Pattern)
	if before.Locks == 0 {
		seen := e.digest.signs
		wasLost := seen.timedLoss.byKind(e.Keys)[k.Pattern]+seen.untimedLoss.byKind(e.Keys)[k.Pattern] > 0
		wasDue := k.isWork && !k.atStartup && k.last+2*k.pause+workStart > e.healthy.began
		return k.gaveUp || wasLost || wasDue
	}

	wouldEnd := e.FirstLock + before.last - e.baseline.FirstLock
	stoppedSooner := k.waiting+overtime+2*e.usualPause(k.KeyKind) < wouldEnd
	idledLonger := wouldEnd > e.healthy.began && e.healthy.up >= before.idle+resumeTime
	return stoppedSooner || idledLonger
}

// usualPause returns the average time between two holds of a kind. A leader campaigns again at once.
func (t *Tested) usualPause(k KeyKind) time.Duration {
	if t.isLeader(k) {
		return 0
	}
	return max(k.pause, t.inBaseline(k.Pattern).pause)
}
