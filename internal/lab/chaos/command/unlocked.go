package command

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file finds the ErrUnlocked errors of redlock.CheckHeld in the command's output. Any of them fails the
// run, with or without faults, because many locking bugs need no fault.

const (
	// UnlockedAccess is the diagnosis of a command that has failed redlock.CheckHeld through its own fault.
	UnlockedAccess = "The service tried to access its data without holding the lock."
	// UnlockedCheck is the value of --skip that sets [Options.SkipUnlocked].
	UnlockedCheck = "unlocked-access"
)

// checkHeld begins every error of redlock.CheckHeld.
const checkHeld = messagePrefix + "check held "

// unlockedAccess matches the errors of redlock.CheckHeld that correct code never gets, however often a logger
// has quoted them.
var unlockedAccess = regexp.MustCompile(checkHeld +
	`.*?: (the context has no lease|the context has a lease only( on \\*".*?")?|the lease has already been unlocked)`)

// accesses summarizes the unlocked access that CheckHeld has reported.
type accesses struct {
	count int
	first string     // the first error, without the rest of its line
	line  chaos.Line // the line that contains it
}

// add records the unlocked access that a line reports. A logger prints joined errors on one line.
func (a *accesses) add(line chaos.Line) {
	found := unlockedAccess.FindAllString(line.Text, -1)
	if a.count == 0 && len(found) > 0 {
		a.first = found[0][strings.LastIndex(found[0], checkHeld):] // An ErrLost may precede it.
		a.line = fromMatch(line, a.first)
	}
	a.count += len(found)
}

// fromMatch drops a long beginning of a line, so that a shortened quotation still shows match.
func fromMatch(line chaos.Line, match string) chaos.Line {
	const longestPrefix = 100
	if at := strings.Index(line.Text, match); at > longestPrefix {
		line.Text = "…" + line.Text[at:]
	}
	return line
}

// hasUnlockedAccess reports whether an error of CheckHeld fails the run.
func (t *Tested) hasUnlockedAccess() bool { return t.digest.unlocked.count > 0 && !t.skipsUnlocked }

// unlockedText quotes the error that fails the run, which may be hours old or hidden among the library's log.
func (e *evidence) unlockedText() string {
	seen := e.digest.unlocked
	quoted := strings.Map(func(r rune) rune {
		if !strconv.IsPrint(r) {
			return '\uFFFD'
		}
		return r
	}, chaos.Shorten(seen.first, 300))

	text := fmt.Sprintf("The output contains this ErrUnlocked: %s.", quoted)
	if seen.count > 1 {
		text = fmt.Sprintf("The output contains %s, starting with: %s.", report.Count(seen.count, "ErrUnlocked error"), quoted)
	}
	if e.ExitCode != 0 && !e.interrupted {
		text += fmt.Sprintf(" The command failed (%s).", e.ending())
	}
	return text
}

// skipNote computes [Tested.SkipNote].
func (t *Tested) skipNote() string {
	switch {
	case t.skipsUnlocked:
		return "Any ErrUnlocked from CheckHeld was ignored (--skip " + UnlockedCheck + ")."
	case t.hasUnlockedAccess():
		return "If a test provokes ErrUnlocked, or only canceled work gets it, pass --skip " + UnlockedCheck + "."
	}
	return ""
}
