package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// Holder reports who holds a key, since when and for how long, in one round trip, even while a node
// hangs.
func TestHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const trip = 20 * time.Millisecond
		nodes := startNodes(t, 3)
		owner, _ := nodes.process(t, redlock.Config{Name: "10.0.0.7:8080"}, 0)
		asks, links := nodes.process(t, redlock.Config{}, trip/2)
		if got := must(asks.Holder(t.Context(), "k")); got != (redlock.Holder{}) {
			t.Errorf("got %+v for a free key", got)
		}
		since := time.Now().Truncate(time.Second)
		lease := testutil.Lock(t, owner, "k")
		time.Sleep(500 * time.Millisecond)
		links[0].SetFault(memory.Hung)
		began := time.Now()
		got := must(asks.Holder(t.Context(), "k"))
		if got.Name != "10.0.0.7:8080" || got.Owner != lease.Owner() || !got.Since.Equal(since) || got.Left.Round(time.Second/2) != 9500*time.Millisecond {
			t.Errorf("Holder = %+v, want Name 10.0.0.7:8080, the lease's Owner, Since at the second of the Lock, and about 9.5s Left", got)
		}
		if took := time.Since(began); took != trip {
			t.Errorf("it took %v with a round trip of %v", took, trip)
		}
		links[1].SetFault(memory.Cut)
		if _, err := asks.Holder(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
			t.Errorf("got %v without a majority", err)
		}
	})
}

// Holder and HeldError describe each kind of holder as the error message does, and never reveal another
// program's value.
func TestHoldersOfAllKinds(t *testing.T) {
	for want, hold := range map[string]func(*testing.T, *redlocktest.Nodes, *redlock.Locker){
		"web-1": func(t *testing.T, _ *redlocktest.Nodes, l *redlock.Locker) { testutil.Lock(t, l, "k") },
		"a ticket of web-1": func(t *testing.T, _ *redlocktest.Nodes, l *redlock.Locker) {
			testutil.Must(t, errorOf(testutil.Lock(t, l, "k").Detach(t.Context())))
		},
		"2 readers: web-1": func(t *testing.T, _ *redlocktest.Nodes, l *redlock.Locker) {
			mustRLock(t, l, "k")
			mustRLock(t, l, "k")
		},
		"another program": func(t *testing.T, nodes *redlocktest.Nodes, _ *redlock.Locker) {
			for _, client := range nodes.Clients() {
				client.Set(t.Context(), "k", "secret", time.Second)
			}
		},
		"": func(t *testing.T, _ *redlocktest.Nodes, l *redlock.Locker) {
			_ = l.Once(t.Context(), "k", time.Second, func(context.Context) error { return nil })
		},
	} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			hold(t, nodes, nodes.Locker(redlock.Config{Name: "web-1"}))
			synctest.Wait()
			other := nodes.Locker(redlock.Config{})
			holder := must(other.Holder(t.Context(), "k"))
			if holder.Name != want || holder.Left <= 0 {
				t.Errorf("got %+v, want %q", holder, want)
			}
			_, err := other.TryLockAll(t.Context(), "a", "k")
			held, ok := errors.AsType[*redlock.HeldError](err)
			if !ok || held.Key != "k" || held.Holder != holder || !errors.Is(held, redlock.ErrHeld) || !strings.Contains(err.Error(), want) {
				t.Errorf("got %+v in %v, want %+v", held, err, holder)
			}
		})
	}
}

// A caller that waited for another caller in its own process gets that process's name in the error.
func TestHeldErrorInOneProcess(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Name: "web-1"})
		testutil.Lock(t, l, "k")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := l.Lock(ctx, "k")
		if held, ok := errors.AsType[*redlock.HeldError](err); !ok || held.Error() != `redlock: "k" is held by web-1` {
			t.Errorf("got %v in %v", held, err)
		}
	})
}

// Another program's lock is not a job, however long it lasts, so a caller does not take its job for done.
func TestForeignUUIDIsNoJob(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, setup lockSetup) {
		nodes := redlocktest.Start(t, setup.nodes)
		for _, client := range nodes.Clients() {
			client.Set(t.Context(), "k", "0aa656ca-21f8-43fe-bb0e-9b660c03e452", time.Hour)
		}

		setup.cfg.Logger = silent
		err := nodes.Locker(setup.cfg).Once(t.Context(), "k", time.Minute, emptyJob)
		if held, ok := errors.AsType[*redlock.HeldError](err); !ok || held.Job {
			t.Errorf("Once = %+v, want a HeldError that is not a job's", err)
		}
	})
}

// A key has no holder if no majority can agree on one. If that depends on an unresponsive node, Holder
// says so.
func TestHolderOfAMinority(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		l := nodes.Locker(redlock.Config{Logger: silent})
		nodes.Clients()[0].Set(t.Context(), "k", "left over", time.Minute)
		if got, err := l.Holder(t.Context(), "k"); got.Name != "" || err != nil {
			t.Errorf("Holder = %+v, %v, want an empty Name and nil", got, err)
		}
		nodes.Disconnect(1)
		if got, err := l.Holder(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
			t.Errorf("with a node down: got %+v, %v", got, err)
		}
	})
}

// An error says who holds a key, and since when. The name outlives a dead process, and is always
// printable, regardless of what is stored.
func TestNames(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		long := redlock.Config{TTL: time.Hour, MaxTTL: time.Hour} // so that it is renewed only a few times
		other := nodes.Locker(long)
		held := func(want string) {
			t.Helper()
			if _, err := other.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrHeld) || !strings.Contains(fmt.Sprint(err), "held by "+want) {
				t.Errorf("got %v want %s", err, want)
			}
		}
		named := long
		named.Name = "report of Zoë"
		lease := testutil.Lock(t, nodes.Locker(named), "k")
		time.Sleep(2*time.Hour + 14*time.Minute)
		held("report of Zoë for 2h14m, expires in ")
		process := lease.Owner()[:13]
		for _, c := range nodes.Clients() {
			if left := c.PTTL(context.Background(), "quorumlock:name:"+process).Val(); left < long.MaxTTL {
				t.Errorf("the name is known for another %v, and the lock may last longer", left)
			}
			c.Set(context.Background(), "quorumlock:name:"+process, "a\x1b[2Jb\nc\u202e"+strings.Repeat("d", 1000), 0)
		}
		held("a[2Jbc" + strings.Repeat("d", 134) + " for ")
		mustUnlock(t, lease)

		lease = testutil.Lock(t, nodes.Locker(long), "k")
		held(fmt.Sprintf("%s@%.40s (pid %d), expires in ", filepath.Base(os.Args[0]), must(os.Hostname()), os.Getpid()))
		mustUnlock(t, lease)
	})
	for _, name := range []string{"a\nb", strings.Repeat("a", 101)} {
		if _, err := redlock.Dial([]string{"127.0.0.1:1"}, redlock.Config{Name: name}); err == nil {
			t.Errorf("the name %q is accepted", name)
		}
	}
}
