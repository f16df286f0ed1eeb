package main

import (
	"context"
	"io"
	"strings"
	"syscall"
	"testing"
	"time"
)

// lock says who has the key that it waits for, or that too few nodes answer.
func TestLockSaysWhyItWaits(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("lock", "deploy")
		w.expect(w.run("lock", "--wait", "5s", "deploy"), exitFail, `redlock: lock: waiting: lock "deploy": held by another owner`, "waited for 5s")
		w.nodes[0].Restart(true)
		w.nodes[1].Restart(true)
		w.expect(w.run("lock", "other"), exitPass, `redlock: lock: waiting: lock "other": no quorum`, "see redlock doctor")
	})
}

// fullDisk is an output that fails.
type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, syscall.ENOSPC }

// unread returns an output that nobody reads until the test ends.
func (w *world) unread() io.Writer {
	reader, writer := io.Pipe()
	w.Cleanup(func() { _ = reader.Close() })
	return writer
}

// interrupted returns a context for a command line that is interrupted after d.
func (w *world) interrupted(d time.Duration) context.Context {
	ctx, cancel := context.WithCancel(w.ctx)
	time.AfterFunc(d, cancel)
	return ctx
}

// A lock whose ticket nobody has got is released.
func TestLockWithoutOutput(t *testing.T) {
	inWorld(t, func(w *world) {
		w.expect(w.runTo(w.ctx, fullDisk{}, "lock", "deploy"), exitFail, `no space left on device; "deploy" is unlocked again`)
		w.expect(w.run("status", "deploy"), exitPass, `"deploy" free`)
		w.expect(w.runTo(w.interrupted(time.Minute), w.unread(), "lock", "--json", "deploy"), exitFail, "nobody read the output", "unlocked again")
		w.expect(w.run("status", "deploy"), exitPass, `"deploy" free`)
	})
}

// Whenever lock is interrupted, it prints a ticket that works, or leaves the key free.
func TestInterruptedLock(t *testing.T) {
	inWorld(t, func(w *world) {
		for _, n := range w.nodes {
			n.Slow(time.Millisecond, 0)
		}
		for after := time.Duration(0); ; after += 700 * time.Microsecond {
			var stdout lines
			o := w.runTo(w.interrupted(after), &stdout, "lock", "deploy")
			if o.code == exitPass {
				w.must("unlock", stdout.String())
				return
			}
			w.expect(o, exitFail, "interrupted")
			w.expect(w.run("status", "deploy"), exitPass, `"deploy" free`)
		}
	})
}

// A stderr that nobody reads does not keep lock from its key.
func TestLockWithUnreadMessages(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("lock", "--for", "10s", "deploy")
		var stdout lines
		if code := execute(w.ctx, []string{"lock", "deploy"}, &stdout, w.unread()); code != exitPass {
			w.Errorf("got exit code %d", code)
		}
		w.must("unlock", stdout.String())
	})
}

// What is done cannot be printed: the error says that it is done.
func TestUnlockWithoutOutput(t *testing.T) {
	inWorld(t, func(w *world) {
		w.expect(w.runTo(w.ctx, fullDisk{}, "unlock", "--json", w.must("lock", "deploy")), exitFail, `"deploy" is unlocked, but: no space`)
		w.must("lock", "--wait", "0", "deploy")
		w.expect(w.runTo(w.ctx, fullDisk{}, "unlock", "--force", "deploy"), exitFail, `the lease on "deploy" is ended, but: no space`)
	})
}

// A ticket works as people and their tools save it.
func TestSavedTickets(t *testing.T) {
	inWorld(t, func(w *world) {
		for name, save := range map[string]func(ticket string) string{
			"blanks":              func(s string) string { return " \t" + s + "\u00a0 " },
			"Windows":             func(s string) string { return "\ufeff" + s + "\r\n" },
			"UTF-16, by a shell":  func(s string) string { return "\xff\xfe" + s + "\r" },
			"quotes":              func(s string) string { return `"` + s + `"` + "\r" },
			"single quotes":       func(s string) string { return "'" + s + "'" },
			"quotes of a chat":    func(s string) string { return "“`" + s + "`”\u200b" },
			"broken into 2 lines": func(s string) string { return s[:60] + "\n  " + s[60:] },
		} {
			next := w.run("extend", save(w.must("lock", "--wait", "0", name)))
			w.expect(next, exitPass)
			t.Setenv("REDLOCK_TICKET", save(strings.TrimSpace(next.stdout)))
			w.expect(w.run("unlock"), exitPass)
		}
		w.expect(w.run("list"), exitPass, "locks: 0")
	})
}
