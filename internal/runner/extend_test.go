package runner

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/supervision"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// holding returns a run that holds and renews a lease on the key "k", along with the run's steps.
func holding(t *testing.T, nodes *redlocktest.Nodes, ttl time.Duration) (*run, []step) {
	return holdingBy(t, ttl, nodes.Locker)
}

func holdingBy(t *testing.T, ttl time.Duration, newLocker func(redlock.Config) *redlock.Locker) (*run, []step) {
	t.Helper()
	r := &run{Spec: Spec{Signal: syscall.SIGTERM}, log: func(string) {}}
	r.cfg = redlock.Config{TTL: ttl, Logger: slog.New(slog.DiscardHandler)}
	steps, err := newSteps(r.Spec, r.cfg)
	if err != nil {
		t.Fatal(err)
	}
	locker := newLocker(r.cfg)
	supervision.Enable(locker, &renewPolicy{r.Spec, r.cfg, steps})
	if r.lease, err = locker.Lock(t.Context(), "k"); err != nil {
		t.Fatal(err)
	}
	return r, steps
}

// No step is due because of an outage that a lease is guaranteed to survive, whenever it begins. For
// short TTLs, the same holds for a hang of a third of the TTL.
func TestCommandOutlivesAnOutage(t *testing.T) {
	for _, ttl := range []time.Duration{500 * ms, 1600 * ms, 3200 * ms, 5000 * ms, 7200 * ms, 10000 * ms, 30000 * ms} {
		for _, kind := range []memory.Outage{memory.Hang, memory.Refusal, memory.PacketLoss, memory.DeadPath} {
			length := protocol.SurvivableOutage(ttl)
			if kind == memory.Hang {
				length = max(length, ttl/3)
			} else if length == 0 {
				continue
			}
			t.Run(fmt.Sprint(ttl, " ", kind), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					server, network := testutil.Server(t, "node:6379"), &memory.Network{}
					network.SetRTT(ms)
					r, steps := holdingBy(t, ttl, func(cfg redlock.Config) *redlock.Locker {
						l := testutil.Locker(t, cfg, testutil.Options(server.Name, network.Dialer(func() *memory.Node { return server })))
						testutil.Must(t, l.SkipRestartWait(t.Context()))
						return l
					})
					watch := func(d time.Duration) {
						for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(min(ttl/500, time.Until(end))) {
							if left := r.lease.Left(); left <= steps[0].left {
								t.Fatalf("the lease has %v left, and the first step is due at %v", left, steps[0].left)
							}
						}
					}
					for i := range time.Duration(10) {
						network.Begin(kind)
						watch(length)
						network.Heal()
						watch(time.Second + ttl/4 + i*ttl/530) // so that each outage begins at another point
					}
					time.Sleep(time.Minute) // for retransmissions
				})
			})
		}
	}
}

// The lease is renewed in time even with the longest --kill-after, and with --on-lost warn.
func TestRenewEvery(t *testing.T) {
	for want, spec := range map[string]Spec{
		"125ms": {Signal: syscall.SIGTERM},
		"100ms": {Signal: syscall.SIGTERM, KillAfter: 3250 * ms},
		"687ms": {},
	} {
		steps, err := newSteps(spec, redlock.Config{TTL: 10 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		if got := renewEvery(10*time.Second, steps).Round(ms); got.String() != want {
			t.Errorf("%+v: got %v, want %s", spec, got, want)
		}
	}
}

// Like the steps, the interval adapts to a TTL that the deployment's MaxTTL has reduced. It is
// unchanged if the lease has a longer TTL, or one too short for any steps.
func TestRenewPolicyFollowsTTL(t *testing.T) {
	p := &renewPolicy{spec: Spec{Signal: syscall.SIGTERM}, cfg: redlock.Config{TTL: 10 * time.Second}}
	var err error
	if p.steps, err = newSteps(p.spec, p.cfg); err != nil {
		t.Fatal(err)
	}
	for ttl, want := range map[time.Duration]time.Duration{30 * time.Second: 125 * ms, 3 * time.Second: 100 * ms, 499 * ms: 125 * ms} {
		if got := p.Interval(ttl).Round(ms); got != want {
			t.Errorf("a TTL of %v: got %v, want %v", ttl, got, want)
		}
	}
}

// A forced unlock is recognized regardless of what a minority of the nodes does, unless another client
// could acquire the key immediately.
func TestEndedByForce(t *testing.T) {
	type faults = *redlocktest.Nodes
	for name, c := range map[string]struct {
		nodes         int
		before, after func(faults) // called around the forced unlock; may be nil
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
		// A renewal also goes unanswered if this process is stopped, which is not the nodes' fault.
		<-r.lease.Done()
		if why := r.why("redlock was stopped", 0); why != "redlock was stopped" {
			t.Errorf("after a stop, got the reason %q", why)
		}
	})
}

// A loss is reported if a renewal notices it, but the command exits before the run next reads the lease.
func TestLossJustBeforeTheExitIsReported(t *testing.T) {
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		for _, atLeast := range []time.Duration{0, time.Second} {
			synctest.Test(t, func(t *testing.T) {
				nodes := redlocktest.Start(t, 3)
				var logged []string
				r := &run{Spec: Spec{Keys: []string{"k"}, AtLeast: atLeast}, locker: nodes.Locker(redlock.Config{Mode: mode})}
				r.log = func(line string) { logged = append(logged, line) }

				_ = r.underLock(t.Context(), func(lease *redlock.Lease) {
					for _, client := range nodes.Clients() {
						testutil.Must(t, client.Set(t.Context(), "k", "pears", 0).Err())
					}
					<-lease.Done()
				})
				if len(logged) != 1 || !strings.Contains(logged[0], "the key was overwritten") {
					t.Errorf("%v with AtLeast %v: logged %q, want one line about the overwritten key", mode, atLeast, logged)
				}
			})
		}
	}
}
