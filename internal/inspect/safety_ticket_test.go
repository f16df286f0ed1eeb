package inspect

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Two workers receive the same ticket, as from a queue that delivers twice. Between their calls, nodes
// lose the first Resume. The loss is detectable on all of them (A3), so the workers must not hold the
// key at the same time.
func TestResumeInRestartWait(t *testing.T) {
	// With appendfsync everysec, a machine that fails loses its last writes.
	crash := func(all servers, names string) (restart func()) {
		for _, name := range []byte(names) {
			all[name].StopSaving()
		}
		return func() {
			for _, name := range []byte(names) {
				all[name].Restart(false)
			}
		}
	}
	for _, c := range []struct {
		name, nodes string
		before      func(*testing.T, servers) (between func())
	}{
		{"the only node crashes", "a", func(_ *testing.T, all servers) func() { return crash(all, "a") }},
		{"the power fails", "abc", func(_ *testing.T, all servers) func() { return crash(all, "abc") }},
		{"one node is away, and one crashes", "abc", func(_ *testing.T, all servers) func() {
			all['c'].SetFault(memory.Cut)
			restart := crash(all, "a")
			return func() {
				restart()
				all['c'].SetFault(memory.Healthy)
			}
		}},
		{"doctor fills two empty nodes", "abc", func(t *testing.T, all servers) func() {
			all['c'].SetFault(memory.Cut)
			return func() {
				all['a'].Restart(true)
				all['b'].Restart(true)
				all['c'].SetFault(memory.Healthy)
				all.operator(t, "abc", usual).Diagnose(t.Context())
			}
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, c.nodes)
				ticket := detach(t, all.ready(t, c.nodes), "deploy")
				time.Sleep(time.Minute)
				between := c.before(t, all)
				first, err := all.locker(t, c.nodes, redlock.Config{}).Resume(t.Context(), ticket)
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(10 * time.Millisecond)
				between()
				second, err := all.locker(t, c.nodes, redlock.Config{}).Resume(t.Context(), ticket)
				if err == nil && first.Err() == nil {
					began := time.Now()
					<-first.Done()
					t.Errorf("two holders for %v; the second one goes on: %v", time.Since(began), second.Err() == nil)
				}
			})
		})
	}
}

// The restart wait also lets a node's clock advance past every fencing token that it has lost (A6).
// Here the clocks differ by 4 s, with a MaxTTL of 5 s.
func TestFenceOfResumeInRestartWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		all['a'].SetAhead(4 * time.Second)
		l := all.ready(t, "abc")
		lease := testutil.Lock(t, l, "deploy")
		ticket, err := lease.DetachFor(t.Context(), time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		_ = l.Close()
		all['b'].Restart(true)
		all['c'].Restart(true)
		all.operator(t, "abc", usual).Diagnose(t.Context())
		all['a'].SetFault(memory.Cut)
		if next, err := all.locker(t, "abc", redlock.Config{}).Resume(t.Context(), ticket); err == nil && next.Fence() <= lease.Fence() {
			t.Errorf("got the fence %d after %d", next.Fence(), lease.Fence())
		}
	})
}

// useWithout creates a one-hour ticket and uses it while one node is down, as redlock lock and redlock
// unlock do.
func (all servers) useWithout(t *testing.T, away byte) (ticket string) {
	t.Helper()
	l := all.locker(t, "abc", redlock.Config{})
	ticket = detach(t, l, "deploy")
	all[away].SetFault(memory.Cut)
	// If a node still has an earlier ticket instead, the nodes that are up cannot prove that this one was valid.
	if _, err := l.UnlockTicket(t.Context(), ticket); err != nil && !errors.Is(err, redlock.ErrNoQuorum) {
		t.Fatal(err)
	}
	_ = l.Close()
	all[away].SetFault(memory.Healthy)
	time.Sleep(time.Second)
	return ticket
}

// A used ticket remains on one of three nodes, and no node loses data. The commands that are meant to
// delete it must not revive it.
func TestCommandsReviveNoTicket(t *testing.T) {
	for name, then := range map[string]func(*testing.T, servers) (nodes string, more []string){
		"two nodes restart with their data": func(t *testing.T, all servers) (string, []string) {
			all['a'].Restart(false)
			all['b'].Restart(false)
			all.operator(t, "abc", usual).Diagnose(t.Context())
			return "abc", nil
		},
		"another node misses the end of another ticket": func(t *testing.T, all servers) (string, []string) {
			second := all.useWithout(t, 'b')
			all.operator(t, "abc", usual).Diagnose(t.Context())
			return "abc", []string{second}
		},
		"a node that is down is removed": func(t *testing.T, all servers) (string, []string) {
			all['b'].SetFault(memory.Cut)
			all.change(t, "acd", "")
			return "acd", nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abcd")
				_ = all.ready(t, "abc").Close()
				used := all.useWithout(t, 'c')
				nodes, more := then(t, all)
				time.Sleep(time.Minute)
				l := all.locker(t, nodes, redlock.Config{})
				if _, err := l.TryLock(t.Context(), "deploy"); err != nil {
					t.Logf("nobody holds the key: %.90s", err)
				}
				for i, ticket := range append(more, used) {
					if _, err := l.Resume(t.Context(), ticket); !errors.Is(err, redlock.ErrLost) {
						t.Errorf("used ticket %d: got %v, want ErrLost", i, err)
					}
				}
			})
		})
	}
}

// One node missed a ticket's extension, and another has lost its data. The new ticket still works
// because it refers to the old one, so neither is over.
func TestDoctorLeavesATicketThatWorks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		l := all.ready(t, "abc")
		old := detach(t, l, "deploy")
		all['a'].SetFault(memory.Cut)
		next, err := l.ExtendTicket(t.Context(), old, redlock.Extension{For: 2 * time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		_ = l.Close()
		all['a'].SetFault(memory.Healthy)
		all.replace(t, "abc", 'c')
		all.operator(t, "abc", usual).Diagnose(t.Context())
		if _, err := all.locker(t, "abc", redlock.Config{}).Resume(t.Context(), next.Text); err != nil {
			t.Error(err)
		}
	})
}
