package inspect

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// nodes set raises and lowers Replicas while a client holds a lease, which follows the setting.
func TestRaiseAndLowerReplicas(t *testing.T) {
	layout{replicas: 2}.runWithAnyInfo(t, func(g *groups) {
		l, master := g.Follower(), g.Servers[0]
		lease := g.Lock(l, "k")
		g.WantRefusal(g.Locker(redlock.Config{Replicas: 2}), "run redlock nodes set --replicas 2 first")
		if err := g.set(5); err == nil || !strings.Contains(err.Error(), "too few replicas are connected (2,") {
			g.Fatalf("more replicas than there are: got %v", err)
		}
		for _, replicas := range []int{2, NoReplicas} {
			g.Must(g.set(replicas))
			g.Lock(g.Locker(redlock.Config{Replicas: 2}), time.Now().String())
			if forgot, _ := master.Get("quorumlock:forgot"); forgot != "" {
				g.Error("the change has cost a restart wait")
			}
			g.Stall(g.Servers[1])
			g.Stall(g.Servers[2])
			_, err := l.TryLock(g.Context(), time.Now().String())
			confirms := replicas > 0
			if (err != nil) != confirms || g.AdmitsOldReleases(master) == confirms {
				g.Errorf("Replicas %d, while both replicas lag: got %v; clients without replica support are admitted: %v", replicas, err, g.AdmitsOldReleases(master))
			}
			g.Follow(g.Servers[1], master)
			g.Follow(g.Servers[2], master)
			g.AwaitGrants(l)
		}
		g.Must(lease.Err())
	})
}

// Replicas can be lowered after the replicas are gone, when the node cannot even grant the operator's
// lock.
func TestLowerReplicasThatAreGone(t *testing.T) {
	layout{replicas: 1, setting: 1}.runWithAnyInfo(t, func(g *groups) {
		l := g.Locker(redlock.Config{Replicas: 1})
		ticket := g.Ticket(l, "k")
		g.Disconnect(g.Servers[1])
		g.WantRefusal(l, "too few replicas confirm writes (have 0")
		// A node that is being removed keeps its setting, so a migration could not complete.
		g.Add("a:6379", 0)
		if err := g.set(NoReplicas, "a:6379"); err == nil || !strings.Contains(err.Error(), "run redlock nodes set --replicas 0") {
			g.Fatalf("a move: got %v", err)
		}
		g.Must(g.set(NoReplicas))
		_, err := l.Resume(g.Context(), ticket)
		g.Must(err)
	})
}

// A replica that missed the increase of Replicas would grant locks without confirmation if it were
// promoted, so the increase is not complete until it has reached every replica.
func TestRaiseReachesEveryReplica(t *testing.T) {
	for name, lag := range map[string]time.Duration{"INFO shows the lag": testutil.GroupTTL, "it does not yet": 0} {
		t.Run(name, func(t *testing.T) {
			layout{replicas: 2}.run(t, func(g *groups) {
				late := g.Servers[2]
				g.Stall(late)
				time.Sleep(lag)
				if g.set(2) != nil {
					g.Follow(late, g.Servers[0])
					g.Must(g.set(2))
				}
				lease := g.Lock(g.Follower(), "k")
				g.Promote(late)
				g.Contend(g.LockerAt(late, redlock.Config{}), lease)
			})
		})
	}
}

// Leases, tickets and finished jobs move from a master with replicas to independent masters, and
// clients follow, including those that set Replicas.
func TestMoveToIndependentMasters(t *testing.T) {
	layout{replicas: 2, setting: 2}.run(t, func(g *groups) {
		l, next := g.Locker(redlock.Config{Replicas: 2}), addrs("abc")
		lease, ticket := g.Lock(l, "k"), g.Ticket(l, "ticket")
		g.Must(l.Once(g.Context(), "job", time.Hour, nothing))
		for _, addr := range next {
			g.Add(addr, 0)
		}
		if err := g.set(0, next...); err == nil || !strings.Contains(err.Error(), "pass --replicas 0") {
			g.Fatalf("without a new setting: got %v", err)
		}
		g.Must(g.set(NoReplicas, next...))
		for _, n := range g.Servers {
			n.SetFault(memory.Cut)
		}
		g.Addrs = next
		rival := g.Follower()
		if g.Contend(rival, lease) != nil {
			g.Errorf("the lease is lost: %v", lease.Err())
		}
		if err := rival.Once(g.Context(), "job", time.Hour, nothing); !errors.Is(err, redlock.ErrHeld) {
			g.Errorf("the job again: got %v", err)
		}
		_, err := rival.Resume(g.Context(), ticket)
		g.Must(err)
		if !g.AdmitsOldReleases(g.ByAddr[next[0]].Addressed()) {
			g.Error("the independent masters refuse clients without replica support")
		}
	})
}

// A replica that missed a migration to other nodes has the old list. If it were promoted, clients that
// start with the old address would lock there. The migration is therefore not complete until it has
// reached every replica.
func TestMoveReachesEveryReplica(t *testing.T) {
	layout{replicas: 2, setting: 2}.run(t, func(g *groups) {
		l, late, next := g.Follower(), g.Servers[2], addrs("abc")
		for _, addr := range next {
			g.Add(addr, 0)
		}
		lease := g.Lock(l, "k")
		g.Stall(late)
		if g.set(NoReplicas, next...) != nil {
			g.Follow(late, g.Servers[0])
			g.Must(g.set(NoReplicas, next...))
		}
		g.Servers[0].SetFault(memory.Cut)
		g.Failover(late)
		g.Contend(g.Locker(redlock.Config{Replicas: 2}), lease)
	})
}

// After a failover, the node does not claim to have restarted, and nodes set waits until it grants
// the operator's lock.
func TestChangeDuringARestartWait(t *testing.T) {
	layout{replicas: 2}.run(t, func(g *groups) {
		g.Failover(g.Servers[1])
		g.WantRefusal(g.Follower(), "may have lost data in a failover")
		if got := g.operator().Status(g.Context()).Nodes[0].Error; !strings.Contains(got, "in a failover") {
			g.Errorf("status: got %q", got)
		}
		g.Must(g.set(2))
	})
}

// A change refers to a node by the operator's address for it, not by an address that some client once
// used.
func TestChangeNamesNodesAsGiven(t *testing.T) {
	layout{replicas: 2, setting: 2}.run(t, func(g *groups) {
		const proxy = "a-proxy:6379"
		g.ByAddr[proxy], g.Addrs = g.Group, []string{proxy}
		l := g.Follower()
		g.AwaitGrants(l)
		time.Sleep(3 * node.InfoInterval)
		g.AwaitGrants(l)
		g.Must(l.Close())
		if stored, _ := g.Servers[0].Get("quorumlock:nodes"); !strings.Contains(stored, proxy) {
			g.Fatalf("the list lacks the proxy: %s", stored)
		}
		g.Addrs = []string{testutil.Endpoint}
		g.Add("b:6379", 2)
		d, said := g.operator(), ""
		d.Approve = func(p Plan) error { said += p.String() + "\n"; return nil }
		for _, to := range [][]string{nil, {"b:6379"}} {
			g.Must(d.Change(g.Context(), to, schema.Settings{}, func(s Step) { said += s.Text + "\n" }))
		}
		if strings.Contains(said, proxy) || !strings.Contains(said, "removed: "+testutil.Endpoint) {
			g.Errorf("got %s", said)
		}
	})
}

// doctor warns about a master with fewer replicas than its setting, even if it still grants locks.
func TestDoctorMissesAReplica(t *testing.T) {
	layout{replicas: 2, setting: 2}.run(t, func(g *groups) {
		warns := func() bool {
			found := g.operator().Diagnose(g.Context()).Findings
			return slices.ContainsFunc(found, func(f Finding) bool { return f.Check == "replicas" && f.Level == Warning })
		}
		if warns() {
			g.Error("a warning with both replicas")
		}
		g.Disconnect(g.Servers[2])
		if !warns() {
			g.Error("no warning with one of two replicas")
		}
	})
}

// Transient errors and authentication errors do not get the advice for a wrong address.
func TestAdviceFitsTheCause(t *testing.T) {
	for _, reply := range []string{"ASK 5382 a:1", "MOVED 5382 a:1", "TRYAGAIN", "CLUSTERDOWN", "BUSY", "MASTERDOWN"} {
		if do := remedy(nodeerr.ServerError(reply), false); do == advice.CheckServer {
			t.Errorf("%s: got %q", reply, do)
		}
	}
	if do := explanations[nodeerr.NoMaster].do; do != advice.FixLookup {
		t.Errorf("a refusal of a Sentinel: got %q", do)
	}
}

// An operator may identify an existing node by its Sentinels, even alongside plain addresses. A new
// node needs an address that all clients can use.
func TestChangeBesideASentinelName(t *testing.T) {
	const sentinels = "redis://s:26379?master_name="
	layout{addrs: []string{"sentinel/main", "a:6379", "b:6379"}}.run(t, func(g *groups) {
		g.Add("c:6379", 0)
		g.Add("sentinel/other", 0)
		err := g.set(0, sentinels+"main", sentinels+"other", "a:6379")
		if err == nil || !strings.Contains(err.Error(), "sentinel/other") {
			g.Errorf("a new node by its Sentinels: got %v", err)
		}
		g.Must(g.set(0, sentinels+"main", "a:6379", "c:6379"))
		var got []string
		for _, n := range g.operator().Nodes(g.Context()).Nodes {
			got = append(got, n.Addr)
		}
		if want := "sentinel/main a:6379 c:6379"; strings.Join(got, " ") != want {
			g.Errorf("got the nodes %v, want %s", got, want)
		}
	})
}

// interruptLowering kills the master of a two-server group. The operator runs nodes set --replicas 0,
// which blocks on the promoted replica's restart wait, and interrupts it when the old master comes
// back. interruptLowering returns the new master.
func interruptLowering(g *groups) *memory.Node {
	old, next := g.Servers[0], g.Servers[1]
	old.SetFault(memory.Cut)
	g.Promote(next)
	g.Move(next)
	ctx, interrupt := context.WithTimeout(g.Context(), 2*time.Second)
	defer interrupt()
	if g.operator().Change(ctx, nil, schema.Settings{Replicas: NoReplicas}, func(s Step) { g.Log(s.Text) }) == nil {
		g.Fatal("the change has not waited")
	}
	old.SetFault(memory.Healthy)
	g.Follow(old, next)
	time.Sleep(time.Minute)
	if shown := g.operator().Nodes(g.Context()); shown.Complete || shown.NextReplicas == nil || *shown.NextReplicas != 0 {
		g.Fatalf("after the interrupt, nodes shows %+v", shown)
	}
	return next
}

// wantReplicas runs nodes set --replicas, and checks that the list and the master then agree.
func (g *groups) wantReplicas(set, want int) {
	g.Helper()
	g.Must(g.set(set))
	shown := g.operator().Nodes(g.Context())
	if shown.Replicas != want || !shown.Complete || shown.Nodes[0].ReplicasSetting() != want {
		g.Fatalf("nodes shows %+v, want Replicas %d", shown, want)
	}
}

// giveUpLowering calls interruptLowering, and then sets Replicas back to 1.
func giveUpLowering(g *groups) *memory.Node {
	next := interruptLowering(g)
	g.wantReplicas(1, 1)
	return next
}

// After an interrupted decrease, the next nodes set completes it if it requests the lower setting, and
// reverts it otherwise.
func TestChangeAfterAnInterruptedLowering(t *testing.T) {
	const stays = 0
	for set, want := range map[int]int{NoReplicas: 0, stays: 1} {
		layout{replicas: 1, setting: 1}.run(t, func(g *groups) {
			interruptLowering(g)
			g.wantReplicas(set, want)
		})
	}
}

// Replicas can be lowered even if the replica was permanently lost during an interrupted change.
func TestLowerReplicasAfterAnInterruptedRaise(t *testing.T) {
	layout{replicas: 1}.run(t, func(g *groups) {
		ctx, interrupt := context.WithTimeout(g.Context(), 2*time.Second)
		defer interrupt()
		if g.operator().Change(ctx, nil, schema.Settings{Replicas: 1}, func(Step) {}) == nil {
			g.Fatal("the change has not waited")
		}
		g.Disconnect(g.Servers[1])
		g.WantRefusal(g.Follower(), "too few replicas confirm writes (have 0")
		g.wantReplicas(NoReplicas, 0)
		g.Lock(g.Follower(), "k")
	})
}

// When nodes set --replicas 1 has succeeded, a client with that setting gets locks.
func TestSettingComesBackAfterAnInterruptedLowering(t *testing.T) {
	layout{replicas: 1, setting: 1}.run(t, func(g *groups) {
		giveUpLowering(g)
		g.Lock(g.Locker(redlock.Config{Replicas: 1}), "k")
	})
}

// Once nodes set --replicas 1 has succeeded and nodes shows it, grants from a replaced master no longer
// count.
func TestConfirmationComesBackAfterAnInterruptedLowering(t *testing.T) {
	layout{replicas: 1, setting: 1}.run(t, func(g *groups) {
		master, replica := giveUpLowering(g), g.Servers[0]
		lease := g.Lock(g.LockerAt(master, redlock.Config{}), "k")
		g.Stall(replica)
		g.Promote(replica)
		g.Contend(g.LockerAt(replica, redlock.Config{}), lease)
	})
}

// A client with Replicas waits while an operator lowers the setting, instead of failing permanently.
func TestLockWaitsWhileReplicasAreLowered(t *testing.T) {
	layout{replicas: 1, setting: 1}.run(t, func(g *groups) {
		l := g.Locker(redlock.Config{Replicas: 1})
		g.Lock(l, "connects")
		g.Servers[0].SetFault(memory.Cut)
		g.Promote(g.Servers[1])
		g.Move(g.Servers[1])
		result := make(chan error, 1)
		go func() {
			_, err := l.Lock(g.Context(), "k")
			result <- err
		}()
		time.Sleep(time.Second)
		g.Must(g.set(NoReplicas))
		g.Must(<-result)
	})
}
