package main

import (
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// A search that takes long says how far it has come; a short one says nothing.
func TestListShowsProgress(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("lock", "deploy")
		if o := w.run("list"); o.stderr != "" {
			w.Errorf("got %+v", o)
		}
		slow, pages := w.nodes[2], 0
		slow.Slow(50*time.Millisecond, 0)
		slow.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			switch {
			case cmd == "DBSIZE":
				c.WriteInt(50)
			case cmd == "SCAN" && pages < 49:
				pages++
				c.WriteLen(2)
				c.WriteBulk("1")
				c.WriteStrings([]string{"cache"})
			default:
				return slow.Answer(c, cmd, args...)
			}
			return true
		})
		o := w.run("list")
		w.expect(o, exitPass, "locks: 1", "redlock: list: looking for locks: ", " of 50 keys")
		if count := strings.Count(o.stderr, "\n"); count < 2 || count > 6 {
			w.Errorf("got %d lines in at most 6 s: %s", count, o.stderr)
		}
	})
}

// What is listed again and again fits the terminal, and keeps its last line.
func TestFit(t *testing.T) {
	for text, want := range map[string]string{"a\nb\nlast\n": "a\nb\nlast\n", "a\nb\nc\nd\nlast\n": "a\n... 3 more lines\nlast\n"} {
		if got := fit(text, 4); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// A lock that one node has missed is still shown, and freed by force, while another node is down.
func TestListOfAnUnclearLock(t *testing.T) {
	inWorld(t, func(w *world) {
		w.nodes[0].SetFault(memory.Cut)
		w.must("lock", "deploy/eu")
		w.nodes[0].SetFault(memory.Healthy)
		w.nodes[1].SetFault(memory.Cut)
		w.expect(w.run("list"), exitPass, `"deploy/eu" unclear`, "c:6379 held by a ticket", "locks: 0, unclear: 1")
		w.expect(w.run("unlock", "--force", "deploy/*"), exitFail, `one of these: "deploy/eu" unclear`)
		w.expect(w.run("unlock", "--force", "deploy/eu"), exitPass, "ended the lease of a ticket")
	})
}
