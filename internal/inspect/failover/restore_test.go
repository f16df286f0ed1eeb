package failover

import (
	"errors"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests failovers that Sentinel cannot complete.

// setSentinelUser applies an ACL rule to Sentinel's user on every server.
func (w *world) setSentinelUser(rule string) {
	for _, s := range w.bed.Servers() {
		w.command(s, "ACL", "SETUSER", "sentinel", rule)
	}
}

// If Sentinel cannot promote a replica for a reason that the checks missed, the command asks only one
// more Sentinel. It restores the master without a restart wait, and a failover works after the fix.
func TestFailedPromotionIsFree(t *testing.T) {
	w := requiredWorld(t, redlock.Config{Replicas: 2}, serverArgs()...)
	old := w.bed.Servers()[0]
	u := w.startUsers(20, 100*time.Millisecond)
	steps := map[Step]int{}
	r, err := w.run(t.Context(), func(step Step) {
		steps[step]++
		if step == Checked {
			w.setSentinelUser("-slaveof")
		}
	})
	wantError(t, "the failover", err, "did not promote a replica: either Sentinel's user lacks a permission")
	wantError(t, "the failover", err, old.Addr()+" is the master again and is granting locks")
	for _, v := range w.views() {
		if len(v.Candidates()) == 0 || len(v.Peers) != 2 {
			t.Errorf("the Sentinel at %s could not replace the master: it knows the replicas %v and %d peers", v.Addr, v.Replicas, len(v.Peers))
		}
	}
	if steps[Stopped] != 1 || steps[Asked] != 2 {
		t.Errorf("got %d demotions and %d requests, want 1 and 2", steps[Stopped], steps[Asked])
	}
	if r.Master != old.Addr() || r.Replaced != "" || r.Proved || r.Retry || r.Wait > 0 {
		t.Errorf("got %+v", r)
	}
	f, lostWrites := u.takeFigures()
	t.Log(f)
	if f.leasesLost+f.ranTwice+lostWrites > 0 {
		t.Errorf("%v, and lost %d writes", f, lostWrites)
	}

	w.setSentinelUser("+slaveof")
	r, err = w.run(t.Context(), func(Step) {})
	if err != nil || r.Replaced != old.Addr() {
		t.Errorf("after the fix, got %+v and %v", r, err)
	}
}

// Servers without CONFIG fail over for free if the Sentinels send a substitute.
func TestSentinelsRenameConfigToPing(t *testing.T) {
	w := requiredWorld(t, redlock.Config{Replicas: 2}, "--rename-command", "CONFIG", "")
	for _, s := range w.bed.Sentinels() {
		w.command(s, "SENTINEL", "SET", w.group.Name, "rename-command", "CONFIG", "PING")
	}
	u := w.startUsers(20, 100*time.Millisecond)
	if r, err := w.run(t.Context(), func(Step) {}); err != nil || !r.Proved {
		t.Fatalf("got %+v and %v", r, err)
	}
	if f, lostWrites := u.takeFigures(); f.leasesLost+f.ranTwice+lostWrites > 0 {
		t.Errorf("%v, and lost %d writes", f, lostWrites)
	}
}

// If only the first Sentinel is misconfigured, the second one completes the failover within the same demotion.
func TestOneSentinelCannotPromote(t *testing.T) {
	w := newWorld(t, redlock.Config{Replicas: 2})
	c := w.cast()
	w.command(c.leader, "SENTINEL", "SET", w.group.Name, "rename-command", "CONFIG", "FORMER-CONFIG")
	u := w.startUsers(20, 100*time.Millisecond)
	r, err := w.run(t.Context(), func(Step) {})
	if err != nil || !r.Proved || r.Replaced != c.old.Addr() {
		t.Fatalf("got %+v and %v", r, err)
	}
	w.eventually("there is one master", w.checkOneMaster)
	f, lostWrites := u.takeFigures()
	t.Log(f)
	if f.leasesLost+f.ranTwice+lostWrites > 0 {
		t.Errorf("%v, and lost %d writes", f, lostWrites)
	}
}

// A restored master keeps its restart wait if another server was a master in the meantime, because that
// server may have granted locks.
func TestRestoreAfterAStrayPromotion(t *testing.T) {
	w := newWorld(t, redlock.Config{Replicas: 2})
	c := w.cast()
	r, err := w.run(t.Context(), func(step Step) {
		if step == Checked {
			w.setSentinelUser("-slaveof")
		} else if step == Chosen {
			w.command(c.replica, "REPLICAOF", "NO", "ONE")
			w.command(c.replica, "SET", "orders/42", "holder")
			w.command(c.replica, replicaOf(nowhere)...)
		}
	})
	wantError(t, "the failover", err, c.old.Addr()+" is the master again, but")
	if _, err := w.dial().TryLock(t.Context(), "orders/42"); r.Wait == 0 || !errors.Is(err, redlock.ErrNoQuorum) {
		t.Errorf("got %+v, and TryLock returned %v", r, err)
	}
}
