package command

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file finds the errors of redlock.CheckHeld in the command's output, and decides whether they fail the
// run. A unit test may provoke such an error on purpose, but then it does so without faults too.

// UnlockedAccess is the diagnosis of a command that has failed redlock.CheckHeld through its own fault.
const UnlockedAccess = "The service accessed its data without holding the lock."

// keptAccesses is the number of kinds of unlocked access that a run remembers.
const keptAccesses = 100

var (
	// unlockedAccess matches the errors of redlock.CheckHeld that correct code never gets, however often a
	// logger has quoted them. It captures the key and the reason.
	unlockedAccess = regexp.MustCompile(`redlock: check held \\*"?(.*?)\\*"?: (the context has no lease|the context has a lease only|the lease has already been unlocked)`)
	// keyID matches a part of a key that may differ between runs: a UUID, or a word with a digit.
	keyID = regexp.MustCompile(`[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}|[[:alnum:]]*\d[[:alnum:]]*`)
)

// accesses summarizes the unlocked access that CheckHeld has reported.
type accesses struct {
	count int
	kinds []accessKind // the first keptAccesses, and the first of each reason
}

// accessKind stands for the errors that differ only in the IDs in their keys.
type accessKind struct {
	pattern, reason string
	first           chaos.Line
}

func (k accessKind) sameAs(other accessKind) bool {
	return k.pattern == other.pattern && k.sameReason(other)
}

func (k accessKind) sameReason(other accessKind) bool { return k.reason == other.reason }

// add records the unlocked access that a line reports. A logger prints joined errors on one line.
func (a *accesses) add(line chaos.Line) {
	for _, found := range unlockedAccess.FindAllStringSubmatch(line.Text, -1) {
		a.count++
		kind := accessKind{pattern: keyID.ReplaceAllString(found[1], "*"), reason: found[2], first: fromMatch(line, found[0])}
		hasRoom := len(a.kinds) < keptAccesses || !slices.ContainsFunc(a.kinds, kind.sameReason)
		if hasRoom && !slices.ContainsFunc(a.kinds, kind.sameAs) {
			a.kinds = append(a.kinds, kind)
		}
	}
}

// fromMatch drops a long beginning of a line, so that a shortened quotation still shows match.
func fromMatch(line chaos.Line, match string) chaos.Line {
	const longestPrefix = 100
	if at := strings.Index(line.Text, match); at > longestPrefix {
		line.Text = "…" + line.Text[at:]
	}
	return line
}

// beyond returns the first error of a kind that usual lacks, or nil.
func (a accesses) beyond(usual accesses) *chaos.Line {
	// Random keys cannot explain a new reason, so that is the surest sign of a bug.
	for _, kind := range a.kinds {
		if !slices.ContainsFunc(usual.kinds, kind.sameReason) {
			return &kind.first
		}
	}

	// A test with random keys provokes other kinds in every run, but no more errors.
	if a.count <= usual.count || len(usual.kinds) >= keptAccesses {
		return nil
	}
	for _, kind := range a.kinds {
		if !slices.ContainsFunc(usual.kinds, kind.sameAs) {
			return &kind.first
		}
	}
	return nil
}

// unlockedUnderFaults returns an error of CheckHeld that the run without faults did not print, or nil.
func (t *Tested) unlockedUnderFaults() *chaos.Line {
	if t.baseline == nil {
		return nil
	}
	return t.digest.unlocked.beyond(t.baseline.digest.unlocked)
}

// comparisonText explains a failure that [Tested.unlockedUnderFaults] has found.
func (t *Tested) comparisonText() string {
	text := "The output has an ErrUnlocked from CheckHeld that did not appear without faults."
	if t.baseline.Terminated {
		text += " That run was terminated, so it may not have reached the same code."
	}
	return text
}

// failedOnUnlockedAccess reports whether the command gave an error of CheckHeld as its reason for failing.
func (t *Tested) failedOnUnlockedAccess() bool {
	return t.ExitCode != 0 && t.hasExtraUnlocked() && t.digest.complains(unlockedAccess) > 0
}

// hasExtraUnlocked reports whether the output has more errors of CheckHeld than are known to occur without faults.
func (t *Tested) hasExtraUnlocked() bool {
	usual := 0
	if t.baseline != nil {
		usual = t.baseline.digest.unlocked.count
	}
	return t.digest.unlocked.count > usual
}

// unlockedText describes the errors of CheckHeld in the output. It returns "" unless there are more of them, or
// more kinds, than without faults.
func (t *Tested) unlockedText() string {
	hasMoreKinds := t.baseline != nil && len(t.digest.unlocked.kinds) > len(t.baseline.digest.unlocked.kinds)
	if !t.hasExtraUnlocked() && !hasMoreKinds {
		return ""
	}
	return fmt.Sprintf("CheckHeld reported access without holding the lock (%s), which is a bug unless a test provokes it.",
		report.Count(t.digest.unlocked.count, "error"))
}
