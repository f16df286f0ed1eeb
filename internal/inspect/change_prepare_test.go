package inspect

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A plan describes what a change does, and whether it may be a mistake. A change that is not approved
// leaves no trace.
func TestPlan(t *testing.T) {
	for _, c := range []struct {
		present, next string
		settings      schema.Settings
		want          string
		drastic       bool
	}{
		{"abc", "d", usual, "adding d; removing a, b, c; new list: d", true},
		{"abc", "ab", usual, "adding none; removing c; new list: a, b", true},
		{"abc", "ade", usual, "adding d, e; removing b, c; new list: a, d, e", true},
		{"a", "b", usual, "adding b; removing a; new list: b", true},
		{"a", "abc", usual, "adding b, c; removing none; new list: a, b, c", false},
		{"abcde", "abc", usual, "adding none; removing d, e; new list: a, b, c", false},
		{"abc", "", schema.Settings{MaxTTL: time.Second}, "adding none; removing none; new list: a, b, c; changing MaxTTL from 5s to 1s", false},
	} {
		synctest.Test(t, func(t *testing.T) {
			all := start(t, "abcde")
			_ = all.ready(t, c.present).Close()
			keys := func() (text string) {
				for _, name := range []byte("abcde") {
					text += fmt.Sprint(all[name].Keys())
				}
				return text
			}
			before, no := keys(), errors.New("no")
			d := all.operator(t, c.present, usual)
			d.Approve = func(p Plan) error {
				if got := strings.ReplaceAll(p.String(), ":6379", ""); got != c.want || p.Drastic() != c.drastic {
					t.Errorf("got %q, drastic: %v; want %q, %v", got, p.Drastic(), c.want, c.drastic)
				}
				return no
			}
			err := d.Change(t.Context(), addrs(c.next), c.settings, func(s Step) { t.Error(s) })
			if err != no || keys() != before {
				t.Errorf("%s: got %v, and the keys %s after %s", c.want, err, keys(), before)
			}
		})
	}
}

// A change that could not be completed does not start.
func TestChangeTriesFirst(t *testing.T) {
	forbid := func(n *memory.Node, command string) {
		n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			if cmd == command {
				c.WriteError("NOPERM this user has no permissions to run the '" + cmd + "' command")
				return true
			}
			return n.Answer(c, cmd, args...)
		})
	}
	for _, c := range []struct {
		next    string
		trouble func(servers)
		want    string
	}{
		{"abd", func(all servers) { all['d'].SetFault(memory.Cut) }, "d:6379: connection refused"},
		{"cd", func(all servers) { all['c'].SetFault(memory.Cut) }, "too few of the nodes in the new list"},
		{"ade", func(all servers) { all['d'].SetAhead(time.Hour) }, "d:6379: its clock differs from the current nodes' clocks by 1h0m0s"},
		{"d", func(all servers) { all['d'].SetAhead(-time.Hour) }, "d:6379: its clock differs from the current nodes' clocks by 1h0m0s"},
		{"ade", func(all servers) { forbid(all['d'], "SCAN") }, "d:6379: NOPERM"},
		{"ade", func(all servers) { forbid(all['a'], "SCAN"); forbid(all['b'], "SCAN") }, "cannot list the keys on enough nodes"},
		{"ade", func(all servers) { forbid(all['a'], "GETRANGE"); forbid(all['b'], "GETRANGE") }, "cannot read"},
	} {
		synctest.Test(t, func(t *testing.T) {
			all := start(t, "abcde")
			detach(t, all.ready(t, "abc"), "deploy")
			c.trouble(all)
			all.change(t, c.next, c.want)
			if got := all.operator(t, "abc", usual).Nodes(t.Context()); got.Number != 1 {
				t.Errorf("%s: got %+v", c.want, got)
			}
		})
	}
}

// A change completes even if another program keeps writing keys that look like locks, and it does not
// copy them.
func TestChangeBesideOtherKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		all.ready(t, "a")
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		go func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprint("login:", i)
				_ = all['a'].Set(key, fmt.Sprintf("0b8f6c1e-6a52-4d0c-9d0e-%012d", i))
				all['a'].SetTTL(key, time.Duration(1+i%20)*time.Second)
				time.Sleep(100 * time.Millisecond)
			}
		}()
		time.Sleep(time.Second)
		err := all.operator(t, "a", usual).Change(ctx, addrs("abc"), usual, func(Step) {})
		if keys := fmt.Sprint(all['b'].Keys()); err != nil || strings.Contains(keys, "login") {
			t.Errorf("got %v, and %s on a new node", err, keys)
		}
		cancel()
		time.Sleep(time.Second)
	})
}

// A change warns if a restart of the only node could lose the change.
func TestChangeWarnsOfTheOnlyNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		all['a'].StopSaving()
		all.ready(t, "a")
		said := ""
		err := all.operator(t, "a", usual).Change(t.Context(), addrs("abc"), usual, func(s Step) { said += s.Text })
		if err != nil || !strings.Contains(said, "a:6379 must not restart until the change is complete") {
			t.Errorf("got %v after %q", err, said)
		}
	})
}

// interruptChange stores a joint list that replaces a, b and c with d on a single server, as a change does
// that is interrupted while it publishes that list.
func (all servers) interruptChange(t *testing.T, on byte) {
	d := all.operator(t, "abc", usual)
	defer d.Close()
	m, _ := d.group.Check(t.Context())
	added, _, err := d.group.Prepare(t.Context(), "d:6379")
	testutil.Must(t, err)

	joint, err := json.Marshal(m.Conf.Begin(2, []members.Member{added}, usual, usual))
	testutil.Must(t, err)
	stored, _ := all[on].Get("quorumlock:nodes")
	id, _, _ := strings.Cut(stored, " ")
	testutil.Must(t, all[on].Set("quorumlock:nodes", id+" "+string(joint)))
}

// If only the new server has the joint list, the next change refuses it. The advice in the error works.
func TestChangeAfterAJointListReachedOnlyTheNewServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abcd")
		_ = all.ready(t, "abc").Close()
		all.interruptChange(t, 'd')

		all.change(t, "d", "all of that list's (d:6379) are up, run the command again with only this server in --addr")
		testutil.Must(t, all.operator(t, "d", usual).Change(t.Context(), addrs("d"), usual, func(Step) {}))
	})
}

// A node returns with a newer list while a change waits for a new server. The change must not keep waiting.
func TestChangeStopsAtANewerList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abcde")
		_ = all.ready(t, "abc").Close()
		all.interruptChange(t, 'c')
		all['c'].SetFault(memory.Cut)

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := all.operator(t, "abc", usual).Change(ctx, addrs("abcde"), usual, func(s Step) {
			if strings.Contains(s.Text, "restart wait") {
				all['c'].SetFault(memory.Healthy)
			}
		})
		if !errors.Is(err, errNewerList) {
			t.Errorf("got %v, want %v", err, errNewerList)
		}
	})
}

// A change deletes the old locks on a returning server. That request is delayed, so the command fails
// and is rerun. By the time the request arrives, the server is a node and stores a lease's key.
func TestLateDeleteOfAChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abcd")
		l := all.ready(t, "abd")
		ticket := detach(t, l, "deploy")
		_ = l.Close()
		if err := all.operator(t, "abd", usual).Change(t.Context(), addrs("abc"), usual, func(Step) {}); err != nil {
			t.Fatal(err)
		}
		if _, err := all.locker(t, "abc", redlock.Config{}).UnlockTicket(t.Context(), ticket); err != nil {
			t.Fatal(err)
		}

		late, options, onD := &memory.Link{}, all.options("abc"), 0
		hold := sync.OnceFunc(func() { late.SetFault(memory.Hung) })
		for _, o := range options {
			o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
				if addr[0] != 'd' {
					return all[addr[0]].Connect(ctx, network, addr)
				}
				conn, err := all['d'].Dialer(late)(ctx, network, addr)
				return watched{conn, func(p []byte) {
					// No lock is held, so the first request that names the key is the one that deletes it.
					if bytes.Contains(p, []byte("\r\ndeploy\r\n")) {
						onD++
						hold()
					}
				}}, err
			}
		}
		cfg := redlock.Config{MaxTTL: usual.MaxTTL}
		d := To(options, cfg, func() (*redlock.Locker, error) { return all.locker(t, "abc", cfg), nil })
		err := d.Change(t.Context(), addrs("abd"), usual, func(Step) {})
		d.Close()
		if err == nil || onD == 0 {
			t.Fatalf("the first command: got %v after %d requests for the key", err, onD)
		}
		began := time.Now()
		all.change(t, "abd", "")

		all['b'].SetFault(memory.Cut) // a minority may fail
		first := testutil.Lock(t, all.locker(t, "abd", redlock.Config{}), "deploy")
		all['b'].SetFault(memory.Healthy)
		late.SetFault(memory.Healthy)
		synctest.Wait()
		if _, err := all.locker(t, "abd", redlock.Config{}).TryLock(t.Context(), "deploy"); err == nil && first.Err() == nil {
			t.Errorf("two holders, after a message that was %v late", time.Since(began))
		}
	})
}
