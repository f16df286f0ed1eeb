package redlock_test

import (
	"context"
	"log/slog"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// This file tests Spread with nodes that are down or slow, and leases that are lost.

// Without a majority, no new keys are taken. Every owner stops in time, and resumes when the nodes are
// back.
func TestSpreadOutage(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 10)
		_, leaveA := m.join("a")
		_, leaveB := m.join("b")
		time.Sleep(3 * time.Second)
		m.settled(2)
		nodes.Disconnect(0, 1)
		time.Sleep(3 * time.Second)
		if begun, _ := m.settled(2); begun > 0 {
			t.Errorf("%d owners began without a majority", begun)
		}
		time.Sleep(10 * time.Second)
		if owners := m.now(); len(owners) > 0 {
			t.Errorf("owners whose leases are lost: %v", owners)
		}
		nodes.Heal()
		time.Sleep(5 * time.Second)
		if begun, _ := m.settled(2); begun > len(m.keys) {
			t.Errorf("after the outage, %d owners began for %d keys", begun, len(m.keys))
		}
		leaveA()
		leaveB()
	})
}

// An outage is logged with the number of leases lost, rather than once per key.
func TestSpreadLogs(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		var text strings.Builder
		l := nodes.Locker(redlock.Config{Logger: slog.New(slog.NewTextHandler(&text, nil))})
		m := newTeam(t, nodes, 50)
		leave := m.joinWith("a", l)
		time.Sleep(3 * time.Second)
		nodes.Disconnect(0, 1)
		time.Sleep(15 * time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if _, err := l.Lock(ctx, "other"); err == nil {
			t.Error("locked without a majority")
		}
		leave()
		_ = l.Close()
		if got := text.String(); !strings.Contains(got, "key=other") || strings.Count(got, "key=t/") > 0 ||
			!strings.Contains(got, "leases lost") || !strings.Contains(got, "not accepting new keys") {
			t.Errorf("logged:\n%s", got)
		}
	})
}

// A process that reaches only a minority of the nodes is not a participant, because its share would go
// unowned.
func TestSpreadMinority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes, m := startNodes(t, 3), newTeam(t, nil, 10)
		a, _ := nodes.process(t, redlock.Config{}, 0)
		b, links := nodes.process(t, redlock.Config{}, 0)
		leaveA, leaveB := m.joinWith("a", a), m.joinWith("b", b)
		time.Sleep(3 * time.Second)
		m.settled(2)
		links[0].SetFault(memory.Cut)
		links[1].SetFault(memory.Cut)
		time.Sleep(12 * time.Second)
		m.settled(1)
		leaveA()
		leaveB()
	})
}

// A process that cannot read the participants takes nothing new, and keeps what it has.
func TestSpreadWithoutParticipants(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 10)
		_, leave := m.join("a")
		defer leave()
		time.Sleep(3 * time.Second)
		before := m.now()
		for _, client := range nodes.Clients() {
			client.Set(t.Context(), "quorumlock:members:t/", "no hash", 30*time.Second)
		}
		time.Sleep(2 * time.Second)
		m.setKeys(append(m.keys, "new"))
		time.Sleep(25 * time.Second)
		if now := m.now(); !maps.Equal(now, before) {
			t.Errorf("got the owners %v, want %v", now, before)
		}
		time.Sleep(6 * time.Second)
		m.settled(1)
	})
}

// Another process starts only after the function has returned, even if its lease ended earlier, through
// Close or through a loss after which the nodes recover.
func TestSpreadLostLease(t *testing.T) {
	for _, closes := range []bool{false, true} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			m := newTeam(t, nodes, 4)
			m.stop = 1800 * time.Millisecond
			a := nodes.Locker(redlock.Config{Logger: silent})
			ending := make(chan struct{}, 100)
			go a.Spread(t.Context(), "t/", m.list, func(ctx context.Context, key string) error {
				context.AfterFunc(ctx, func() { ending <- struct{}{} })
				return m.own(ctx, "a", key)
			})
			_, leave := m.join("b")
			defer leave()
			time.Sleep(3 * time.Second)
			if closes {
				_ = a.Close()
			} else {
				nodes.CutOff(a)
				<-ending
				nodes.Heal()
			}
			time.Sleep(10 * time.Second)
			if owners := m.now(); len(owners) != 4 {
				t.Errorf("got the owners %v", owners)
			}
			_ = a.Close()
		})
	}
}

// Close also waits for a slow majority to release the keys of Spread, whose functions return
// immediately.
func TestCloseReleasesSpreadOnSlowNodes(t *testing.T) {
	for range 5 { // The order of goroutines and random backoffs matter.
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 3)
			l, links := nodes.process(t, redlock.Config{}, 0)
			go l.Spread(t.Context(), "t/", listOf("a"), func(ctx context.Context, _ string) error {
				<-ctx.Done()
				return nil
			})
			time.Sleep(5 * time.Second)
			delayAnswers(links, 700*time.Millisecond)
			time.Sleep(5 * time.Second)
			err := l.Close()
			time.Sleep(time.Second)
			if nodes[0].Exists("t/a") && nodes[1].Exists("t/a") {
				t.Errorf("a majority keeps the key for %v; Close: %v", nodes[0].TTL("t/a"), err)
			}
		})
	}
}

// Replies that take 2 s cause neither lost leases nor loss of membership.
func TestSpreaderSlowLinks(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 10)
		a := m.start("a", redlock.SpreadConfig{})
		m.start("b", redlock.SpreadConfig{})
		time.Sleep(warmUp + settling)
		m.calls()
		nodes.Slow(time.Second, 0, 1, 2)
		for range 30 {
			time.Sleep(time.Second)
			if share := a.share.Load(); share.Members != 2 || share.Owned != 5 {
				t.Fatalf("got %+v; the log:\n%s", share, &a.log)
			}
		}
		nodes.Heal()
		time.Sleep(settling)
		if begun, _ := m.settled(2); begun > 0 {
			t.Errorf("%d keys moved", begun)
		}
	})
}
