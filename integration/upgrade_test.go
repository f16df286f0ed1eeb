package main

import (
	"cmp"
	"fmt"
	"os"
	"testing"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows the changelog's upgrade steps, while a client of the last release holds a lock.

// upgrade is a site whose nodes were set up by the last release.
type upgrade struct {
	*site
	earlier, current string // the two redlock binaries
}

// upgradeStep is what a reader does about one of the changelog's breaking changes.
type upgradeStep struct {
	says    string           // from the changelog
	before  func(u *upgrade) // the situation, in which the last release works
	command string           // what the reader's script runs; a lock by default
	refusal string           // what this revision says to that command until the step has been taken
	follow  func(u *upgrade)
}

var upgradeSteps = map[string]upgradeStep{
	"nothing applies": {follow: func(*upgrade) {}},
	"an empty TLS variable": {
		says:    "set `REDLOCK_TLS=0`",
		before:  func(u *upgrade) { u.exports = append(u.exports, "REDLOCK_TLS_CA=") },
		refusal: "REDLOCK_TLS_CA is empty",
		follow:  func(u *upgrade) { u.exports = append(u.exports, "REDLOCK_TLS=0") },
	},
}

// Each step ends its refusal, works with both releases, and costs the old client neither its lease nor its key.
func TestUpgradeSteps(t *testing.T) {
	earlier := lastRelease(t)
	for name, step := range upgradeSteps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u := startUpgrade(t, earlier)
			u.wantOutput(read(t, "../CHANGELOG.md"), step.says)
			command := cmp.Or(step.command, "redlock run --wait 1m orders/free -- true")
			if step.before != nil {
				step.before(u)
			}
			u.exits(0, command)
			release := u.hold(u.earlier, "held")

			u.program = u.current
			if step.refusal != "" {
				u.wantOutput(fmt.Sprint(u.succeeds(command)), step.refusal)
			}
			step.follow(u)

			for _, u.program = range []string{u.earlier, u.current} {
				u.exits(0, command)
				u.exits(75, "redlock run --no-wait orders/held -- true")
			}
			u.exits(0, "redlock doctor")
			release()
			u.exits(0, "redlock run --wait 1m orders/held -- true")
		})
	}
}

// startUpgrade sets up one node with the last release, which is then the shell's redlock.
func startUpgrade(t *testing.T, earlier string) *upgrade {
	s := newSite(t)
	u := &upgrade{site: s, earlier: earlier, current: s.program}
	s.program = earlier
	s.maxTTL = redlock.DefaultTTL // The old client's lease must survive a busy machine.
	s.setUp(1)
	return u
}

// hold makes a redlock binary hold orders/NAME. The function that it returns checks that the lease has lasted.
func (u *upgrade) hold(program, name string) (release func()) {
	u.program = program
	command := `redlock run --wait 1m orders/NAME -c 'touch NAME; while [ -e NAME ]; do sleep 0.1; done'`
	holder := u.shell(u.t.Context(), command, "NAME", name)
	var output testutil.Buffer
	holder.Stderr = &output
	testutil.Must(u.t, holder.Start())
	u.await("the lock on orders/"+name, func() error {
		_, err := os.Stat(u.path(name))
		return err
	})

	return func() {
		testutil.Must(u.t, os.Remove(u.path(name)))
		if err := holder.Wait(); err != nil {
			u.t.Errorf("the holder of orders/%s has failed: %v: %s", name, err, &output)
		}
	}
}
