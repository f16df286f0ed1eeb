package testbed

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/docs"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A fault that a layout does not support is rejected before any server is started.
func TestLayoutRefuses(t *testing.T) {
	for _, row := range []struct {
		layout      Layout
		fault, want string
	}{
		{Sentinel, "move:1@1s", "requires a cluster"},
		{Sentinel, "cut:1@1s", "requires independent masters"},
		{Cluster, "clock-step:1:1s@1s", "requires independent masters"},
		{Cluster, "planned-failover:1@1s", "requires Sentinels"},
		{Cluster, "nodes:1-3@1s", "requires independent masters"},
		{Cluster, "kill:1:empty@1s", "cannot rejoin the cluster"},
		{Cluster, "kill:1@1s", "requires process or docker nodes"},
	} {
		_, err := Start(t.Context(), Spec{Kind: Embedded, Layout: row.layout, Faults: parse(t, row.fault)})
		if !errors.Is(err, ErrUnsupported) || !strings.Contains(err.Error(), row.want) {
			t.Errorf("%s, %s: got %v, want %s", row.layout, row.fault, err, row.want)
		}
	}
	for _, spec := range []Spec{
		{Nodes: 3, Variants: []Variant{OtherData}},
		{Layout: Sentinel, Variants: []Variant{Migration}},
		{Layout: Cluster, Variants: []Variant{Migration, Machines}},
	} {
		spec.Kind = Embedded
		if _, err := Start(t.Context(), spec); !errors.Is(err, ErrUnsupported) || !strings.Contains(err.Error(), string(spec.Variants[0])) {
			t.Errorf("%+v: got %v", spec, err)
		}
	}
	independent := start(t, Spec{Kind: Embedded, Nodes: 1})
	for _, f := range parse(t, "failover:1@1s", "isolate:1@1s", "kill-replica:1@1s", "move:1@1s") {
		if _, err := independent.Plan([]Fault{f}, time.Minute, 1); !errors.Is(err, ErrUnsupported) {
			t.Errorf("%s of an independent master: got %v", f, err)
		}
	}
}

// While a slot is moved, two nodes share a master, so no other node has a fault at that time.
func TestMoveIsAlone(t *testing.T) {
	cluster := &Bed{spec: Spec{Layout: Cluster}, nodes: []*Node{{}, {}, {}}}
	for _, faults := range [][]string{{"move:#1@1s+5s", "kill:#2@2s+1s"}, {"kill:#2@1s+5s", "move:#1@2s+1s"}} {
		if _, err := cluster.Plan(parse(t, faults...), time.Minute, 1); err == nil {
			t.Errorf("%v overlap, and are planned", faults)
		}
	}
	plan, err := cluster.Plan(parse(t, "move:#1@1s+1s", "kill:#2@3s+1s"), time.Minute, 1)
	if err != nil || !plan[0].conflicts(plan[1]) {
		t.Errorf("got %v, %v; want a kill that waits for a move that is late", plan, err)
	}
}

// A user's cluster address yields three nodes, which do not support faults. Scanning one of them finds
// its own locks, under its hash tag prefix.
func TestAttachCluster(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	started := start(t, Spec{Kind: Process, Layout: Cluster})
	if _, err := Attach(t.Context(), Existing{Addrs: started.Addrs(), KillCommand: "true"}); !errors.Is(err, errIndirect) {
		t.Errorf("with a command: got %v", err)
	}
	bed, err := Attach(t.Context(), Existing{Addrs: started.Addrs(), Faults: parse(t, "cut:1@1s")})
	if err != nil || len(bed.Nodes()) != 3 || len(bed.Addrs()) != 1 {
		t.Fatalf("got %+v, %v", bed, err)
	}
	defer bed.Close()
	if _, err := bed.Plan(parse(t, "cut:1@1s"), time.Minute, 1); !errors.Is(err, errIndirect) {
		t.Errorf("a fault: got %v", err)
	}
	locker, err := started.Route().Dial(nil, redlock.Config{NodeTimeout: 5 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	defer locker.Close()
	if err := Patiently(t.Context(), locker.SkipRestartWait); err != nil {
		t.Fatal(err)
	}
	if _, err := locker.Lock(t.Context(), "run/key"); err != nil {
		t.Fatal(err)
	}
	found := 0
	for _, n := range bed.Nodes() {
		keys, err := n.RemoveKeys(t.Context(), "run/")
		found += len(keys)
		if err != nil || len(keys) > 1 {
			t.Errorf("%s: got %q, %v", n.Addr(), keys, err)
		}
	}
	if found < 2 {
		t.Errorf("the lock was found on %d nodes, want a majority", found)
	}
}

// Each fault has its documented effect on the servers, and leaves the node healthy and with its data.
func TestLayoutFaults(t *testing.T) {
	testutil.Slow(t)
	for _, row := range []struct {
		layout   Layout
		variants []Variant
		faults   []string
	}{
		{Sentinel, []Variant{Machines, MinReplicas}, []string{"kill-replica:#1@0s+1h", "isolate:#1@0s+1h"}},
		{Sentinel, []Variant{OtherData}, []string{"failover:#1@0s"}},
		{Cluster, []Variant{OtherData}, []string{"move:#1@0s+1h", "failover:#1@0s", "kill-replica:#1@0s+1h"}},
		{Cluster, nil, []string{"isolate:#1@0s+1h"}},
	} {
		t.Run(string(row.layout), func(t *testing.T) {
			t.Parallel()
			faults := parse(t, row.faults...)
			bed := start(t, Spec{Kind: Process, Layout: row.layout, Variants: row.variants, Faults: faults})
			for _, f := range faults {
				tryFault(t, bed, f)
			}
			if bed.spec.has(OtherData) {
				wantOtherData(t, bed)
			}
		})
	}
}

// wantOtherData checks that the other program has its data, and still writes.
func wantOtherData(t *testing.T, bed *Bed) {
	other := bed.program.client
	before := other.Get(t.Context(), "other/counter/0").Val()
	err := await(t.Context(), func() error {
		if now, err := other.Get(t.Context(), "other/counter/0").Result(); err != nil || now == before {
			return fmt.Errorf("the other program does not write: %q, %v", now, err)
		}
		return other.Get(t.Context(), fmt.Sprint("other/data/", otherKeys)).Err()
	})
	if err != nil {
		t.Error(err)
	}
}

// The spare replica migrates to a shard that has lost its own, and the bed tracks the move.
func TestReplicaMigrates(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	bed := start(t, Spec{Kind: Process, Layout: Cluster, Variants: []Variant{Migration}})
	orphan, lost := bed.shards[1].servers[0], bed.shards[1].servers[1]
	if err := lost.Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	err := await(t.Context(), func() error {
		if info, err := orphan.Command(t.Context(), "INFO", "stats").Text(); field(info, "sync_full") != "2" {
			return errors.Join(errors.New("no other replica has come"), err)
		}
		return nil
	})
	if err := errors.Join(err, lost.Start(t.Context(), Keep), bed.Settle(t.Context())); err != nil {
		t.Fatal(err)
	}
	if gave, got := len(bed.shards[0].servers), len(bed.shards[1].servers); gave != 2 || got != 3 {
		t.Errorf("the shards have %d and %d servers, want 2 and 3", gave, got)
	}
}

// Servers with replicas use the manual's configuration files, and differ only as their variants
// specify.
func TestConfIsTheManuals(t *testing.T) {
	for _, title := range []string{groupConf, sentinelConf, clusterConf} {
		conf, err := Spec{}.conf(title)
		if err != nil || !strings.Contains(conf, "user admin on >"+adminLogin.password+" ") {
			t.Errorf("%s: got %v and\n%s", title, err, conf)
		}
		for line := range strings.Lines(conf) {
			if !strings.Contains(docs.Deploy, "\n"+line) && !strings.HasPrefix(line, "user locks ") {
				t.Errorf("%s: the manual has no line %q", title, line)
			}
		}
		if open, _ := (Spec{Variants: []Variant{NoLogins}}).conf(title); strings.Contains(open, "PASSWORD") {
			t.Errorf("%s without logins:\n%s", title, open)
		}
	}
	if args := (Spec{Layout: Sentinel}).serverArgs(setup{conf: "any"}); len(args) > 0 {
		t.Errorf("got the arguments %q beside the file", args)
	}
}

// tryFault injects a fault into the first node, and keeps it active until it has taken effect.
func tryFault(t *testing.T, bed *Bed, f Fault) {
	n := bed.Nodes()[0]
	key := n.keyPrefix() + string(f.Kind)
	master := func() string {
		addr, err := n.Master(t.Context())
		if err != nil {
			t.Error(err)
		}
		return addr
	}
	// confirmed writes to a server as a client does, and returns how many replicas have the write.
	confirmed := func(addr string, patience time.Duration) int {
		client := redis.NewClient(&redis.Options{Addr: addr, PoolSize: 1, Username: adminLogin.user, Password: adminLogin.password})
		defer client.Close()
		if err := client.Set(t.Context(), key, "kept", 0).Err(); err != nil {
			t.Errorf("%s: %v", f, err)
		}
		return int(client.Wait(t.Context(), bed.spec.Replicas(), patience).Val())
	}
	old := master()
	if got := confirmed(old, time.Minute); got != bed.spec.Replicas() {
		t.Fatalf("before %s, %d replicas confirm", f, got)
	}
	ctx, end := context.WithCancel(t.Context())
	defer end()
	during := ""
	err := bed.Inject(ctx, []Injection{{Fault: f, Nodes: []int{0}}}, nil, func(i Injection) {
		if i.Active.IsZero() || !i.Stopping.IsZero() {
			return
		}
		if bed.spec.has(Machines) && f.hitsMachine() && len(present(bed.Sentinels())) != 2 {
			t.Errorf("%s: want the Sentinel of the master's machine to fail too", f)
		}
		if want, ok := map[FaultKind]int{Isolate: 0, KillReplica: bed.spec.Replicas() - 1}[f.Kind]; ok && i.Replaced.IsZero() {
			if got := confirmed(old, 200*time.Millisecond); got != want {
				t.Errorf("%s: %d replicas confirm a write, want %d", f, got, want)
			}
		}
		if !f.replacesMaster() || !i.Replaced.IsZero() {
			during = master()
			end()
		}
	})
	if err := errors.Join(err, n.backend.(*shard).settle(t.Context())); err != nil {
		t.Fatal(err)
	}
	if moved := during != old; moved != (f.Kind != KillReplica) {
		t.Errorf("%s: the master was %s, and then %s", f, old, during)
	}
	now := master()
	if stays := now == old; stays == f.replacesMaster() {
		t.Errorf("%s: the master was %s, and is %s in the end", f, old, now)
	}
	at := slices.IndexFunc(bed.servers, func(s *Server) bool { return s.Addr() == now })
	if got, err := bed.servers[at].Command(t.Context(), "GET", key).Text(); got != "kept" {
		t.Errorf("after %s, the key is %q: %v", f, got, err)
	}
}

// A replica that does not respond may have been promoted, even if the fault is due to end before the first probe.
func TestSilentReplicaMayBePromoted(t *testing.T) {
	port, _ := strconv.Atoi(testutil.FreePort(t))
	replica := &Server{node: newNode(0, port, login{}, nil)}
	ended, end := context.WithCancel(t.Context())
	end()

	i := Injection{Active: time.Now()}
	(&injector{bed: &Bed{}}).watchFailover(ended, &i, []*shard{{servers: []*Server{replica}}})
	if !i.Promoted.Equal(i.Active) {
		t.Errorf("no replica was promoted before %v, want %v", i.Promoted, i.Active)
	}
}
