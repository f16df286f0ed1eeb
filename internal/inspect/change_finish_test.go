package inspect

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/redlock"
)

// changeWithin changes the nodes abc, and fails the test if that takes more than a minute. If begun is
// not nil, it is called during the joint configuration. changeWithin returns the messages reported to
// the operator.
func (all servers) changeWithin(t *testing.T, to string, next schema.Settings, begun func()) (said string, err error) {
	limited, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	d := all.operator(t, "abc", usual)
	err = d.Change(limited, addrs(to), next, func(s Step) {
		said += s.Text + "\n"
		if begun != nil && d.group.Members.Load().Changing() {
			begun()
		}
	})
	return said, err
}

// One node has missed a ticket, and another is down. Changing only the settings destroys no evidence,
// so the change completes, and the ticket works once the node is back.
func TestSettingsChangeBesideATicketInDoubt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		l := all.ready(t, "abc")
		all['c'].SetFault(memory.Cut)
		ticket := leave(t, l)
		_ = l.Close()
		all['c'].SetFault(memory.Healthy)
		all['b'].SetFault(memory.Cut)
		if said, err := all.changeWithin(t, "", schema.Settings{MaxTTL: usual.MaxTTL / 2}, nil); err != nil {
			t.Fatalf("got %v after:\n%s", err, said)
		}
		all['b'].SetFault(memory.Healthy)
		wantKept(t, all.locker(t, "abc", redlock.Config{}), ticket)
	})
}

// A job's completion reaches only one node, so the others keep its owner. A change to that node
// completes, and the job does not run again.
func TestChangeBesideAJobWhoseEndMostNodesMissed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		l := all.ready(t, "abc")
		_ = l.Once(t.Context(), "job", time.Hour, func(context.Context) error {
			synctest.Wait()
			all['a'].SetFault(memory.Cut)
			all['b'].SetFault(memory.Cut)
			return nil
		})
		_ = l.Close()
		all['a'].SetFault(memory.Healthy)
		all['b'].SetFault(memory.Healthy)
		if said, err := all.changeWithin(t, "c", usual, nil); err != nil {
			t.Fatalf("got %v after:\n%s", err, said)
		}
		if err := all.locker(t, "c", redlock.Config{}).Once(t.Context(), "job", time.Hour, nothing); !errors.Is(err, redlock.ErrHeld) {
			t.Errorf("got %v for a job that has run", err)
		}
	})
}

// refuseScan makes a node reject SCAN as an unknown command until allow is called.
func refuseScan(n *memory.Node) (allow func()) {
	var allowed atomic.Bool
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if cmd == "SCAN" && !allowed.Load() {
			c.WriteError("ERR unknown command 'SCAN'")
			return true
		}
		return n.Answer(c, cmd, args...)
	})
	return func() { allowed.Store(true) }
}

// A node missed the use of a ticket, and is about to become the only node. While its keys cannot be
// scanned, no repair can find the ticket, so the change does not start.
func TestChangeToANodeThatHidesItsKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		_ = all.ready(t, "abc").Close()
		used := all.useWithout(t, 'c')
		refuseScan(all['c'])
		said, err := all.changeWithin(t, "c", usual, func() { t.Error("the change has begun") })
		if err == nil || !strings.Contains(err.Error(), "SCAN") {
			t.Errorf("got %v after:\n%s", err, said)
		}
		if _, err := all.locker(t, "abc", redlock.Config{}).Resume(t.Context(), used); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("got %v for a ticket that was used", err)
		}
	})
}

// Such a node starts rejecting scans after the change has begun. The change waits until it allows them
// again.
func TestChangeWaitsForTheKeysOfTheNextNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		_ = all.ready(t, "abc").Close()
		used := all.useWithout(t, 'c')
		all['b'].SetFault(memory.Cut) // The ticket is in doubt, so that it outlives the first repair.
		var allow func()
		said, err := all.changeWithin(t, "c", usual, func() {
			if allow == nil {
				all['b'].SetFault(memory.Healthy)
				allow = refuseScan(all['c'])
				time.AfterFunc(20*time.Second, allow)
			}
		})
		if err != nil || !strings.Contains(said, "SCAN") {
			t.Errorf("got %v after:\n%s", err, said)
		}
		if _, err := all.locker(t, "c", redlock.Config{}).Resume(t.Context(), used); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("got %v for a ticket that was used", err)
		}
	})
}
