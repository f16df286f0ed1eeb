package failover

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	miniserver "github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/sentinel"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests failovers for clients in Plain mode.

// A replica that Sentinel may promote is refused unless its clock is certain to be at most plainLead ahead.
func TestCheckClocks(t *testing.T) {
	const ms = time.Millisecond
	master := &server{addr: "a", clock: node.Span{Low: 1000 * ms, High: 1002 * ms}}
	for name, c := range map[string]struct {
		low, high time.Duration
		isBackup  bool
		want      string
	}{
		"the same":             {low: 1000 * ms, high: 1002 * ms},
		"behind":               {low: 0, high: 2 * ms},
		"at the limit":         {low: 1198 * ms, high: 1200 * ms},
		"ahead":                {low: 2998 * ms, high: 3000 * ms, want: "the clock of c may be 2s ahead"},
		"measured from afar":   {low: 700 * ms, high: 1300 * ms, want: "the clock of c may be 300ms ahead"},
		"ahead, and no choice": {low: 2998 * ms, high: 3000 * ms, isBackup: true},
	} {
		sound := &server{addr: "b", clock: master.clock, before: state{priority: 100}}
		replica := &server{addr: "c", clock: node.Span{Low: c.low, High: c.high}, before: sound.before}
		if c.isBackup {
			replica.before.priority = 0
		}
		wantError(t, name, checkClocks(master, []*server{sound, replica}, nil), c.want)
	}
}

// runPlain is like run, for Plain mode. It also checks that no message mentions a restart wait.
func (w *world) runPlain(at func(Step)) (Result, error) {
	check := func(text string) {
		w.Log(text)
		if strings.Contains(text, "restart wait") {
			w.Errorf("Plain mode has no restart wait, but the command says: %s", text)
		}
	}
	r, err := Run(w.Context(), Config{Group: w.group, Plain: true, Progress: func(step Step, text string) {
		check(text)
		at(step)
	}})
	check(fmt.Sprint(err))
	return r, err
}

// A group that only Plain clients use needs the flag. It then fails over without losing a lease, a job or a
// write, and is not set up for Fenced mode afterward.
func TestPlainFailoverIsFree(t *testing.T) {
	w := requiredWorld(t, redlock.Config{Mode: redlock.Plain})
	_, err := w.run(t.Context(), func(Step) {})
	wantError(t, "without the flag", err, "add --plain")

	c := w.cast()
	u := w.startUsers(20, 100*time.Millisecond)
	r, err := w.runPlain(func(Step) {})
	if err != nil || !r.Proved || r.Master != c.next.Addr() || r.Wait > 0 {
		t.Fatalf("got %+v and %v", r, err)
	}
	if f, lostWrites := u.takeFigures(); f.leasesLost+f.ranTwice+lostWrites > 0 {
		t.Errorf("%v, and lost %d writes", f, lostWrites)
	}
	if left, err := c.next.Command(t.Context(), "EXISTS", schema.MetaKey, schema.NodesKey, markKey).Int(); left > 0 || err != nil {
		t.Errorf("got %d keys of the command's own, and %v", left, err)
	}
}

// The flag does not harm Fenced clients of the same group: they skip the restart wait only if that is safe. The
// command fails if a grant is lost, because nothing protects Plain clients from that.
func TestPlainFailoverBesideFencedClients(t *testing.T) {
	w := newWorld(t, redlock.Config{Replicas: redlock.IgnoreReplicas})
	c := w.cast()
	_, err := w.runPlain(func(Step) {})
	testutil.Must(t, err)
	_, err = w.dial().TryLock(t.Context(), "orders/1")
	testutil.Must(t, err)

	r, err := w.runPlain(func(step Step) {
		if step == Named {
			w.command(c.next, "REPLICAOF", "NO", "ONE")
			w.command(c.next, "CLIENT", "UNPAUSE")
			w.command(c.next, "SET", "orders/42", "holder", "PX", redlock.DefaultMaxTTL.Milliseconds())
		}
	})
	wantError(t, "a lost grant", err, "may be missing writes")
	if _, err := w.dial().TryLock(t.Context(), "orders/42"); r.Proved || !errors.Is(err, redlock.ErrNoQuorum) {
		t.Errorf("got %+v, and TryLock returned %v", r, err)
	}
}

// If Sentinel cannot promote a replica, the restored master serves Plain clients at once.
func TestPlainRestore(t *testing.T) {
	w := newWorld(t, redlock.Config{Mode: redlock.Plain})
	_, err := w.runPlain(func(step Step) {
		if step == Checked {
			w.setSentinelUser("-slaveof")
		}
	})
	wantError(t, "the failover", err, w.bed.Servers()[0].Addr()+" is the master again and is granting locks")
	_, err = w.dial().TryLock(t.Context(), "orders/42")
	testutil.Must(t, err)
}

// Waiting does not undo a lost grant, so --retry-exit-code 0 must not turn it into success.
func TestPlainLostGrantIsNoRetry(t *testing.T) {
	w := newWorld(t, redlock.Config{Mode: redlock.Plain})
	c := w.cast()
	r, err := w.runPlain(func(step Step) {
		if step == Named {
			w.command(c.old, "REPLICAOF", "NO", "ONE")
			w.command(c.old, "CLIENT", "UNPAUSE")
			w.command(c.old, "SET", "orders/42", "holder", "PX", 30000)
		}
	})
	wantError(t, "a lost grant", err, "may be missing writes")
	if r.Retry {
		t.Errorf("got %+v", r)
	}
}

// If the Sentinels have promoted a replica by themselves, waiting helps only in Fenced mode, whose restart wait ends.
func TestRollBackFindsAnotherMaster(t *testing.T) {
	stub, err := miniserver.NewServer("127.0.0.1:0")
	testutil.Must(t, err)
	defer stub.Close()
	testutil.Must(t, stub.Register("SENTINEL", func(c *miniserver.Peer, _ string, args []string) {
		switch args[0] {
		case "MASTER":
			c.WriteStrings([]string{"ip", "new", "port", "6379", "flags", "master"})
		case "MYID":
			c.WriteBulk("id")
		default:
			c.WriteLen(0)
		}
	}))
	group, _ := access.GroupAt(fmt.Sprintf("redis://%s?master_name=main", stub.Addr()))
	sentinels := sentinel.Open(group, time.Minute, SentinelACL)
	defer sentinels.Close()

	for _, plain := range []bool{false, true} {
		f := &failover{Config: Config{Group: group, Plain: plain}, sentinels: sentinels, old: &server{addr: "old:6379"}}
		err := f.rollBack(t.Context(), errors.New("no replica was promoted"))
		if want := (Result{Master: "new:6379", Retry: !plain}); err == nil || f.result != want {
			t.Errorf("Plain = %t: got %+v and %v, want %+v and an error", plain, f.result, err, want)
		}
	}
}

// Waiting does not undo a failover that the Sentinels carried out after the command's own attempts had failed.
func TestPlainUnplannedFailoverIsNoRetry(t *testing.T) {
	w := newWorld(t, redlock.Config{Mode: redlock.Plain})
	c := w.cast()
	setRule := func(rule string) {
		for _, s := range w.bed.Sentinels() {
			w.command(s, "ACL", "SETUSER", s.Command(w.Context(), "ACL", "WHOAMI").Val(), rule)
		}
	}
	refusals := -1
	r, err := w.runPlain(func(step Step) {
		if step == Stopped {
			setRule("-sentinel|failover")
			refusals = 0
		} else if step == Notice && refusals >= 0 {
			refusals++
			if refusals == len(w.bed.Sentinels()) {
				setRule("+sentinel|failover")
				w.command(c.leader, "SENTINEL", "FAILOVER", w.group.Name)
			}
		}
	})
	wantError(t, "the failover", err, "may be missing locks that are still held")
	if r.Retry {
		t.Errorf("got %+v", r)
	}
}

// A Sentinel knows a replica that has just restarted by its former run ID and priority.
func TestCheckClocksAfterRestart(t *testing.T) {
	fast := &server{addr: "c:1", clock: node.Span{Low: 2 * time.Second, High: 2 * time.Second}, before: state{addr: "c:1", run: "new"}}
	var leader sentinel.View
	leader.Replicas = []sentinel.Instance{{"ip": "c", "port": "1", "runid": "former", "slave-priority": "1", "flags": "slave"}}
	testutil.Must(t, canLead(leader, []*server{fast}))
	wantError(t, "the check", checkClocks(&server{addr: "a"}, []*server{fast}, []sentinel.View{leader}), "the clock of c:1")
}
