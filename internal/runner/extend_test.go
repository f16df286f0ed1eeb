package runner

import (
	"errors"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/supervision"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// holding returns a run that holds the key "k" and extends its lease, and the steps of that run.
func holding(t *testing.T, nodes *redlocktest.Nodes, ttl time.Duration) (*run, []step) {
	t.Helper()
	r := &run{Spec: Spec{Signal: syscall.SIGTERM}, log: func(string) {}, unusable: make(chan string, 1)}
	r.cfg = redlock.Config{TTL: ttl, Observer: r.observer(), Logger: slog.New(slog.DiscardHandler)}
	steps, err := newSteps(r.Spec, r.cfg)
	if err != nil {
		t.Fatal(err)
	}
	locker := nodes.Locker(r.cfg)
	supervision.Enable(locker, &renewPolicy{r.Spec, r.cfg, steps})
	if r.lease, err = locker.Lock(t.Context(), "k"); err != nil {
		t.Fatal(err)
	}
	return r, steps
}

// No step is due because of a pause of the nodes of a third of the TTL, whenever that begins.
func TestCommandOutlivesAPause(t *testing.T) {
	for _, ttl := range []time.Duration{500 * ms, 1600 * ms, 3200 * ms, 5000 * ms, 7200 * ms, 10000 * ms, 30000 * ms} {
		t.Run(ttl.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := redlocktest.Start(t, 1)
				r, steps := holding(t, nodes, ttl)
				watch := func(d time.Duration) {
					for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(min(ttl/500, time.Until(end))) {
						if left := r.lease.Left(); left <= steps[0].left {
							t.Fatalf("the lease has %v left, and the first step is due at %v", left, steps[0].left)
						}
					}
				}
				for i := range time.Duration(20) {
					nodes.Hang()
					watch(ttl / 3)
					nodes.Heal()
					watch(ttl/4 + i*ttl/53) // so that each pause begins at another point
				}
			})
		})
	}
}

// The lease is extended in time also with the longest --kill-after, and with --on-lost warn.
func TestExtendEvery(t *testing.T) {
	for want, spec := range map[string]Spec{
		"479ms":  {Signal: syscall.SIGTERM},
		"166ms":  {Signal: syscall.SIGTERM, KillAfter: 3250 * ms},
		"1.104s": {},
	} {
		steps, err := newSteps(spec, redlock.Config{TTL: 10 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		if got := extendEvery(10*time.Second, steps).Round(ms); got.String() != want {
			t.Errorf("%+v: got %v, want %s", spec, got, want)
		}
	}
}

// The interval follows a TTL that the deployment's MaxTTL has cut, as the steps do. It stays if the
// lease has a longer TTL, or a TTL too short for any steps.
func TestRenewPolicyFollowsTTL(t *testing.T) {
	p := &renewPolicy{spec: Spec{Signal: syscall.SIGTERM}, cfg: redlock.Config{TTL: 10 * time.Second}}
	var err error
	if p.steps, err = newSteps(p.spec, p.cfg); err != nil {
		t.Fatal(err)
	}
	for ttl, want := range map[time.Duration]time.Duration{30 * time.Second: 479 * ms, 3 * time.Second: 87 * ms, 499 * ms: 479 * ms} {
		if got := p.Interval(ttl).Round(ms); got != want {
			t.Errorf("a TTL of %v: got %v, want %v", ttl, got, want)
		}
	}
}

// A lease counts as ended by force, whatever a minority of the nodes does. It does not if another
// client may get the key at once.
func TestEndedByForce(t *testing.T) {
	type faults = *redlocktest.Nodes
	for name, c := range map[string]struct {
		nodes         int
		before, after func(faults) // the force; may be nil
		forced        []int
		deleted       []int
		want          bool
	}{
		"one node":                     {nodes: 1, forced: []int{0}, want: true},
		"all up":                       {nodes: 3, forced: []int{0, 1, 2}, want: true},
		"one down before":              {nodes: 3, before: func(n faults) { n.Kill(2); n.Slow(ms, 1) }, forced: []int{0, 1}, want: true},
		"one down after":               {nodes: 3, after: func(n faults) { n.Kill(0) }, forced: []int{0, 1, 2}, want: true},
		"one hangs before":             {nodes: 3, before: func(n faults) { n.Hang(2) }, forced: []int{0, 1}, want: true},
		"one hangs after":              {nodes: 3, after: func(n faults) { n.Hang(2) }, forced: []int{0, 1}, want: true},
		"one of four down":             {nodes: 4, before: func(n faults) { n.Kill(3) }, forced: []int{0, 1, 2}, want: true},
		"two of five away":             {nodes: 5, before: func(n faults) { n.Kill(0); n.Hang(1) }, forced: []int{2, 3, 4}, want: true},
		"a late reply shows the force": {nodes: 3, before: func(n faults) { n.Slow(2*ms, 2) }, forced: []int{0, 2}, deleted: []int{1}, want: true},
		"one forced, two deleted":      {nodes: 3, forced: []int{0}, deleted: []int{1, 2}},
		"deleted":                      {nodes: 3, deleted: []int{0, 1, 2}},
		"one forced, one expired": {nodes: 3, forced: []int{0},
			before: func(n faults) { n.Disconnect(1); time.Sleep(redlock.DefaultTTL) }, after: func(n faults) { n.Heal() }},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := redlocktest.Start(t, c.nodes)
				r, _ := holding(t, nodes, redlock.DefaultTTL)
				clients := nodes.Clients()
				if c.before != nil {
					c.before(nodes)
				}
				time.Sleep(3 * time.Second)
				var errs []error
				for _, i := range c.forced {
					_, err := inspect.ForceOn(t.Context(), clients[i], "k", "ann", time.Minute)
					errs = append(errs, err)
				}
				for _, i := range c.deleted {
					errs = append(errs, clients[i].Del(t.Context(), "k").Err())
				}
				if err := errors.Join(errs...); err != nil {
					t.Fatal(err)
				}
				if c.after != nil {
					c.after(nodes)
				}
				<-r.lease.Done()
				r.awaitEvidence()
				got, why := r.timeToStop() > 0, r.why("", 0)
				if got != c.want || strings.HasPrefix(why, "lease lost on the nodes: unlocked by force by ann") != c.want {
					t.Errorf("got %t, want %t; the reason is %q", got, c.want, why)
				}
			})
		})
	}
}

// No step is due while all nodes answer within a fifth of the TTL. When they hang, the message of the
// first step names them.
func TestCommandOutlivesSlowNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		r, steps := holding(t, nodes, redlock.DefaultTTL)
		nodes.Slow(time.Second)
		for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(20 * ms) {
			if left := r.lease.Left(); left <= steps[0].left {
				t.Fatalf("the lease has %v left, and the first step is due at %v", left, steps[0].left)
			}
		}
		nodes.Hang()
		for r.lease.Left() > steps[0].left {
			time.Sleep(20 * ms)
		}
		if why := r.why("", 0); !strings.Contains(why, "node-0") || !strings.Contains(why, "(TTL)") {
			t.Errorf("got the reason %q", why)
		}
		// A renewal also goes unanswered if this process is stopped, and then the nodes are not to blame.
		<-r.lease.Done()
		if why := r.why("redlock was stopped", 0); why != "redlock was stopped" {
			t.Errorf("after a stop, got the reason %q", why)
		}
	})
}
