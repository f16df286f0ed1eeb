package inspect

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// durable marks the nodes as new and durable.
func (all servers) durable(t *testing.T, names string) {
	t.Helper()
	d := all.operator(t, names, usual)
	defer d.Close()
	if s := d.Init(t.Context(), members.Setup{IsNew: true, Durable: true}); slices.ContainsFunc(s.Nodes, func(n Node) bool { return n.Error != "" }) {
		t.Fatalf("got %+v", s.Nodes)
	}
}

// findingsOf returns doctor's findings for one check.
func findingsOf(t *testing.T, d *Deployment, check string) []Finding {
	return slices.DeleteFunc(d.Diagnose(t.Context()).Findings, func(f Finding) bool { return f.Check != check })
}

// Durable nodes that restart without their last writes enter a restart wait and lose their mark. Those
// that lost nothing grant locks immediately, and a later mark takes effect again.
func TestDurableNodesThatForget(t *testing.T) {
	for name, c := range map[string]struct {
		before, after func(*memory.Node) // called before the lock is taken, and when the node restarts
		finding       bool
	}{
		"the append-only file was off": {before: (*memory.Node).StopSaving, after: func(*memory.Node) {}},
		"transactions are dropped": {before: func(*memory.Node) {}, finding: true, after: func(n *memory.Node) {
			n.Del("key")
			n.SetInfo(map[string]string{"unexpected_error_replies": "12"})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abc")
				restart := func(after func(*memory.Node)) {
					for _, name := range []byte("ab") {
						all[name].Restart(false)
						after(all[name])
					}
				}
				grantAtOnce := func(when string) {
					restart(func(*memory.Node) {})
					l := all.near(t, "abc", "ab")
					defer l.Close()
					if _, err := l.TryLock(t.Context(), "other"); err != nil {
						t.Errorf("%s: %v", when, err)
					}
				}
				all.durable(t, "abc")
				grantAtOnce("with all their data")

				time.Sleep(time.Minute)
				c.before(all['a'])
				c.before(all['b'])
				// The holder reaches c first, and tells it what a and b then report. If all connections
				// opened in the same instant of fake time, it would leave that to its next request.
				holder := all.near(t, "abc", "c")
				testutil.Lock(t, holder, "key")
				time.Sleep(100 * time.Millisecond)
				restart(c.after)
				if _, err := all.near(t, "abc", "ab").TryLock(t.Context(), "key"); err == nil {
					t.Error("two holders")
				}
				d := all.operator(t, "abc", usual)
				if got := findingsOf(t, d, "transactions"); c.finding &&
					(len(got) != 2 || got[0].Level != Problem || got[0].Do != advice.RestoreDefaultUser.String()) {
					t.Errorf("got %+v", got)
				}
				_ = holder.Close()
				time.Sleep(10 * time.Second)
				if got := findingsOf(t, d, "restart"); len(got) != 2 {
					t.Errorf("got %+v, want two nodes without their mark", got)
				}

				all['a'].SetInfo(nil)
				all['b'].SetInfo(nil)
				all.durable(t, "abc")
				grantAtOnce("with a new mark")
			})
		})
	}
}

// A single node has no generations, so only the ID that its new server is given shows that it lacks the locks.
func TestServerInTheOnlyNodesPlaceWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "ab")
		l := all.ready(t, "a")
		d := all.operator(t, "a", usual)
		d.Status(t.Context())
		_, _, err := d.group.Prepare(t.Context(), "b:6379")
		testutil.Must(t, err)
		time.Sleep(time.Minute)
		synctest.Wait()

		former := all['a']
		all['a'] = all['b']
		former.SetFault(memory.Cut)
		for range 3 {
			if _, err := l.TryLock(t.Context(), "k"); err == nil {
				t.Fatal("the new server granted a lock without a restart wait")
			}
			time.Sleep(time.Second)
		}
		time.Sleep(time.Minute)
		testutil.Lock(t, l, "k")
	})
}

// A server that replaces a node does not know that node's locks, even if it has data of its own.
func TestServerInAnotherPlaceWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abcd")
		all.ready(t, "abc")
		d := all.operator(t, "abc", usual)
		d.Status(t.Context())
		if _, _, err := d.group.Prepare(t.Context(), "d:6379"); err != nil { // prepare a change that is never started
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		replaced := servers{'a': all['a'], 'b': all['b'], 'c': all['d']}
		all['c'].SetFault(memory.Cut)
		if got := replaced.operator(t, "abc", usual).Status(t.Context()).Nodes[2]; got.Grants || got.Wait < 5000 {
			t.Errorf("got %+v", got)
		}
	})
}

// MaxTTL is raised as the manual describes, starting with the clients. All nodes then lose their data
// at once, and a new client reaches them first. No client acquires a key that another holds.
func TestPowerFailureAfterRaisedMaxTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		_ = all.ready(t, "abc").Close()
		raised := redlock.Config{MaxTTL: time.Minute, TTL: time.Minute, NoRenew: true}
		l := all.locker(t, "abc", raised)
		if early := testutil.Lock(t, l, "early"); early.TTL() != usual.MaxTTL {
			t.Errorf("before the list is changed: got a TTL of %v", early.TTL())
		}
		time.AfterFunc(time.Second, func() {
			if _, err := l.TryLock(t.Context(), "meanwhile"); err != nil {
				t.Errorf("while the list is changed: %v", err)
			}
		})
		d := all.operator(t, "abc", usual)
		if err := d.Change(t.Context(), nil, schema.Settings{MaxTTL: time.Minute}, func(Step) {}); err != nil {
			t.Fatal(err)
		}
		if got := findingsOf(t, d, "settings"); len(got) != 1 || got[0].Level != Warning {
			t.Errorf("got %+v for a client that was not raised", got)
		}
		d.Close()
		holder := testutil.Lock(t, l, "key")
		for _, n := range all {
			n.Restart(true)
		}
		next := testutil.Lock(t, all.locker(t, "abc", raised), "key")
		if holder.TTL() != time.Minute || holder.Err() == nil || holder.Fence() >= next.Fence() {
			t.Errorf("got fence %d beside fence %d with a TTL of %v: %v", next.Fence(), holder.Fence(), holder.TTL(), holder.Err())
		}
	})
}

// After MaxTTL is lowered, the restart wait is shorter even for clients with the old setting, and
// doctor reports its length. The change does not cut short a lease that its holder renews manually.
func TestLoweredMaxTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		long := schema.Settings{MaxTTL: time.Minute}
		l := all.locker(t, "abc", redlock.Config{MaxTTL: long.MaxTTL, TTL: time.Minute, NoRenew: true})
		if err := l.SkipRestartWait(t.Context()); err != nil {
			t.Fatal(err)
		}
		lease := testutil.Lock(t, l, "key")
		time.AfterFunc(40*time.Second, func() {
			if _, err := l.Nodes(t.Context()); err != nil || lease.Err() != nil {
				t.Errorf("after 40 s of a minute: %v, %v", err, lease.Err())
			}
		})
		d := all.operator(t, "abc", long)
		if err := d.Change(t.Context(), nil, usual, func(Step) {}); err != nil {
			t.Fatal(err)
		}
		if got := findingsOf(t, d, "restart"); len(got) != 1 || !strings.Contains(got[0].Text, "for 6s") {
			t.Errorf("got %+v", got)
		}
		all['a'].Restart(false)
		all['b'].Restart(false)
		began := time.Now()
		d.Status(t.Context()) // the nodes begin to wait
		testutil.Lock(t, all.locker(t, "abc", redlock.Config{MaxTTL: long.MaxTTL}), "other")
		if took := time.Since(began); took < 6*time.Second || took > 8*time.Second {
			t.Errorf("got a lock %v after a restart, want 6 s", took)
		}
	})
}

// A non-durable node restarts from a snapshot taken before MaxTTL was raised. The restart is detectable
// (A3), and the node must wait for the MaxTTL of the list that it then receives.
func TestRestartWaitAfterARaisedMaxTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		_ = all.ready(t, "abc").Close()
		all['b'].StopSaving()
		if err := all.operator(t, "abc", usual).Change(t.Context(), nil, schema.Settings{MaxTTL: time.Minute}, func(Step) {}); err != nil {
			t.Fatal(err)
		}
		long := redlock.Config{MaxTTL: time.Minute, TTL: time.Minute}
		all['c'].SetFault(memory.Cut)
		first := testutil.Lock(t, all.locker(t, "abc", long), "key")
		all['c'].SetFault(memory.Healthy)
		all['b'].Restart(false)
		began := time.Now()
		limited, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		if _, err := all.locker(t, "abc", long).Lock(limited, "key"); err == nil && first.Err() == nil {
			t.Errorf("two holders %v after the restart; the first lease has %v left", time.Since(began), first.Left())
		}
	})
}

// The same node has already finished the short wait for its old settings when it receives the current
// ones.
func TestRaisedMaxTTLAfterTheShortWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		_ = all.ready(t, "abc").Close()
		all['b'].StopSaving()
		d := all.operator(t, "abc", usual)
		if err := d.Change(t.Context(), nil, schema.Settings{MaxTTL: time.Minute}, func(Step) {}); err != nil {
			t.Fatal(err)
		}
		d.Close()
		all['b'].Restart(false)
		alone := all.operator(t, "b", usual)
		alone.StoredSettings(t.Context()) // This detects the restart, but does not deliver a list.
		alone.Close()
		time.Sleep(10 * time.Second)
		s := all.operator(t, "abc", schema.Settings{MaxTTL: time.Minute}).Status(t.Context())
		if wait := time.Duration(s.Nodes[1].Wait) * time.Millisecond; wait.Round(time.Second) != 62*time.Second {
			t.Errorf("got a wait of %v, want the rest of 72 s", wait)
		}
	})
}

// Raising MaxTTL soon after the nodes have restarted costs clients nothing.
func TestRaisedMaxTTLAfterARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		l := all.ready(t, "abc")
		for _, n := range all {
			n.Restart(false)
		}
		_ = testutil.Lock(t, l, "key").Unlock(t.Context())
		done := make(chan error, 1)
		go func() {
			done <- all.operator(t, "abc", usual).Change(t.Context(), nil, schema.Settings{MaxTTL: 15 * time.Second}, func(Step) {})
		}()
		for len(done) == 0 {
			lease, err := l.TryLock(t.Context(), "key")
			if err != nil {
				t.Error(err)
			}
			_ = lease.Unlock(t.Context())
			time.Sleep(time.Second)
		}
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}
