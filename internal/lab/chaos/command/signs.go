package command

import (
	"regexp"
	"strings"
)

// This file finds the library's messages that show what a run was able to observe. The patterns assume no
// format, because a service may use any logger, and may wrap an error before it prints it.

// messagePrefix begins all of the library's errors and log records.
const messagePrefix = "redlock: "

var (
	// noQuorum matches the ErrNoQuorum of a call that wanted a lock.
	noQuorum = regexp.MustCompile(`redlock: (lock|do|once|resume) .*no quorum`)
	// notReturned matches the warnings and errors that only quote such an error.
	notReturned = regexp.MustCompile(`redlock: (still waiting|spread: |the end of a job)|lease lost`)
	// detectsOverrun captures an attribute of the warning about a lost lease.
	detectsOverrun = regexp.MustCompile(`detects_overrun\W+(true|false)`)
	// supervisedLoss matches a lost lease of Spread, which times its functions, or of redlock run, which
	// terminates its command.
	supervisedLoss = regexp.MustCompile(`redlock: (spread: leases lost|.*the lease on .* was lost)`)
)

// signs records which of the library's messages have reached the output.
type signs struct {
	noQuorum    int  // calls that returned ErrNoQuorum
	warnings    bool // the library's warnings are not discarded
	timedLoss   bool // a lease was lost during work whose overrun the library would report
	untimedLoss bool // a lease was lost between Lock and Unlock
}

func (s *signs) add(text string) {
	if !strings.Contains(text, messagePrefix) || strings.Contains(text, inMemory) {
		return
	}

	switch found := detectsOverrun.FindStringSubmatch(text); {
	case found != nil && found[1] == "false":
		s.untimedLoss = true
	case found != nil || supervisedLoss.MatchString(text):
		s.timedLoss = true
	case strings.Contains(text, "redlock: node is down"): // Every cut causes this warning.
		s.warnings = true
	case noQuorum.MatchString(text) && !notReturned.MatchString(text):
		s.noQuorum++
	}
}
