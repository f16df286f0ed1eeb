package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// A long scan reports its progress, and a short one prints nothing.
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
				c.WriteInt(1000)
			case cmd == "SCAN" && pages < 999:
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
		w.expect(o, exitPass, "locks: 1", "redlock: list: scanning for locks: ", " of 1,000 keys")
		if count := strings.Count(o.stderr, "\n"); count < 2 || count > 6 {
			w.Errorf("got %d lines in at most 6 s: %s", count, o.stderr)
		}
	})
}

// The output of list --watch fits the terminal and keeps its last line.
func TestFit(t *testing.T) {
	for text, want := range map[string]string{"a\nb\nlast\n": "a\nb\nlast\n", "a\nb\nc\nd\nlast\n": "a\n... 3 more lines\nlast\n"} {
		if got := fit(text, 4); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// A lock that one node missed is still listed, and can be force-unlocked, while another node is down.
func TestListOfAnUnclearLock(t *testing.T) {
	inWorld(t, func(w *world) {
		w.nodes[0].SetFault(memory.Cut)
		w.must("lock", "deploy/eu")
		w.nodes[0].SetFault(memory.Healthy)
		w.nodes[1].SetFault(memory.Cut)
		w.expect(w.run("list"), exitPass, `"deploy/eu" unclear`, "c:6379 held by a ticket", "locks: 0, unclear: 1")
		w.expect(w.run("unlock", "--force", "deploy/*"), exitFail, `one of these keys to --force: "deploy/eu" unclear`)
		w.expect(w.run("unlock", "--force", "deploy/eu"), exitPass, "revoked the lease held by a ticket")
	})
}

// spread starts a process that calls Spread on the keys bots/0, bots/1 and so on. Its function fails
// for the keys in failing.
func (w *world) spread(name string, keys int, failing ...string) {
	d, err := inspect.Dialer(w.dial).Open([]string{"a", "b", "c"}, redlock.Config{Name: name, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		w.Fatal(err)
	}
	defer d.Close()
	l, err := d.Dial()
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { _ = l.Close() })
	list := func(context.Context) (all []string, _ error) {
		for i := range keys {
			all = append(all, fmt.Sprint(i))
		}
		return all, nil
	}
	go l.Spread(context.Background(), "bots/", list, func(ctx context.Context, key string) error {
		if slices.Contains(failing, key) {
			return errors.New("no login")
		}
		<-ctx.Done()
		return nil
	})
}

// Listing a Spread prefix prints a summary per process.
func TestListSumsUp(t *testing.T) {
	for name, c := range map[string]struct {
		given func(w *world)
		want  string // a prefix of the output
	}{
		"many keys": {func(w *world) { w.spread("web-2", 40); w.spread("web-1", 40) }, `40 keys listed, 0 without an owner, 0 failing
  20  web-1
  20  web-2
Note:  run redlock list 'bots/*' to see each lock.
locks: 40
`},
		"the same name": {func(w *world) { w.spread("web", 2); w.spread("web", 2) }, `2 keys listed, 0 without an owner, 0 failing
  1  web
  1  web
"bots/0"  held by web`},
		"no keys": {func(w *world) { w.spread("web-1", 0) }, `0 keys listed, 0 without an owner, 0 failing
  0  web-1
locks: 0
`},
		"failing keys": {func(w *world) { w.spread("web-1", 5, "1", "2", "3", "4") }, `5 keys listed, 0 without an owner, 4 failing
  5  web-1; 4 failing: "bots/1", "bots/2", "bots/3", ...
`},
		"another holder": {func(w *world) { w.must("lock", "--name", "ann", "bots/1"); w.spread("web-1", 3) }, `3 keys listed, 1 without an owner, 0 failing
  2  web-1
  1  a ticket of ann; not accepting keys (shutting down, crashed, or another
     program)
`},
		"lists differ": {func(w *world) { w.spread("web-1", 3); w.spread("web-2", 0) }, `3 keys listed, 0 without an owner, 0 failing
  3  web-1; 3 keys in its list
  0  web-2; 0 keys in its list
Warning:  these processes have different lists, so their shares may be unequal.
`},
		"a node is down": {func(w *world) { w.spread("web-1", 1); w.nodes[0].SetFault(memory.Cut) }, `1 key listed, 0 without an owner, 0 failing
  1  web-1
`},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				c.given(w)
				time.Sleep(3 * redlock.DefaultTTL)
				if got := w.must("list", "bots/") + "\n"; !strings.HasPrefix(got, c.want) {
					w.Errorf("got\n%s\nwant\n%s", got, c.want)
				}
			})
		})
	}
}

// With --json or a pattern, every lock under a Spread prefix is listed.
func TestListOfManySharedKeys(t *testing.T) {
	inWorld(t, func(w *world) {
		w.spread("web-1", 20, "7")
		time.Sleep(redlock.DefaultTTL * 5 / 4) // The warm-up takes one TTL, and the next heartbeat reports its end.
		var got struct {
			Keys   []inspect.Key
			Spread json.RawMessage
		}
		const want = `{"listed":20,"unowned":0,"failing":1,"lists_differ":false,"processes":` +
			`[{"name":"web-1","member":true,"keys":20,"listed":20,"failing":1,"failing_keys":["bots/7"],"refused":1}]}`
		if err := json.Unmarshal([]byte(w.must("list", "--json", "bots/")), &got); err != nil || len(got.Keys) != 20 || string(got.Spread) != want {
			w.Errorf("got %d keys and %s, %v", len(got.Keys), got.Spread, err)
		}
		if text := w.must("list", "bots/*"); strings.Count(text, "held by web-1") != 20 {
			w.Errorf("got %s", text)
		}
	})
}
