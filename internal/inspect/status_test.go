package inspect

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/inspect/failover"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// realGroup is a master, two replicas and three Sentinels with the manual's configuration.
type realGroup struct {
	*testing.T
	*Deployment
	servers []*testbed.Server // the master comes first
	bed     *testbed.Bed
	group   access.Group
}

// startSlowGroup is startRealGroup for a test that waits for Sentinel's timers.
func startSlowGroup(t *testing.T) realGroup {
	testutil.Slow(t)
	return startRealGroup(t)
}

func startRealGroup(t *testing.T, args ...string) realGroup {
	testutil.Long(t)
	t.Parallel()
	bed, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Process, Layout: testbed.Sentinel, Args: args})
	if errors.Is(err, testbed.ErrMissing) && os.Getenv("CI") == "" {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = bed.Close() })
	g := realGroup{T: t, bed: bed, servers: bed.Servers()}
	g.group, _ = access.GroupAt(bed.AdminAddrs()[0])
	if g.Deployment, err = Open(bed.AdminAddrs(), redlock.Config{Replicas: 2, MaxTTL: 10 * time.Second, NodeTimeout: time.Second}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(g.Close)
	l, err := g.Dial()
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	g.await("<nil>", func() any { return l.SkipRestartWait(t.Context()) })
	return g
}

// await waits until the result of get contains want.
func (g realGroup) await(want string, get func() any) {
	g.Helper()
	for end := time.Now().Add(40 * time.Second); ; time.Sleep(100 * time.Millisecond) {
		if got := fmt.Sprintf("%+v", get()); strings.Contains(got, want) {
			return
		} else if time.Now().After(end) {
			g.Fatalf("got %s, want %q", got, want)
		}
	}
}

func (g realGroup) send(servers []*testbed.Server, args ...any) {
	g.Helper()
	for _, s := range servers {
		if err := s.Command(g.Context(), args...).Err(); err != nil {
			g.Fatal(err)
		}
	}
}

// awaitStop waits for an answer of CheckStop that contains want.
func (g realGroup) awaitStop(server *testbed.Server, want string, misconfigured bool) {
	g.Helper()
	var state Server
	g.await(want, func() any {
		state = g.CheckStop(g.Context(), g.Status(g.Context()), g.group.Server(server.Addr()), []access.Group{g.group})
		return state
	})
	if state.Misconfigured != misconfigured {
		g.Errorf("got %+v, want Misconfigured to be %v", state, misconfigured)
	}
}

func (g realGroup) doctor() any {
	found := g.Diagnose(g.Context())
	g.DiagnoseGroups(g.Context(), &found, []access.Group{g.group})
	return found.Findings
}

// failOver promotes a replica as redlock failover does, but without its checks. It returns the new master
// and the remaining replica.
func (g realGroup) failOver() (master, other *testbed.Server) {
	g.awaitStop(g.servers[1], "Ready:true", false)
	g.send(g.servers[:1], "REPLICAOF", "127.0.0.1", 0)
	g.await("<nil>", func() any {
		return g.bed.Sentinels()[0].Command(g.Context(), "SENTINEL", "FAILOVER", g.group.Name).Err()
	})
	g.await("Role:master", func() any {
		n := g.Status(g.Context()).Nodes[0]
		if i := slices.IndexFunc(g.servers, func(s *testbed.Server) bool { return s.Addr() == n.Master }); i > 0 {
			master, other = g.servers[i], g.servers[3-i]
		}
		return "Role:" + n.Role
	})
	host, port, _ := net.SplitHostPort(master.Addr())
	for _, s := range []*testbed.Server{g.servers[0], other} {
		// Sentinel may be reconfiguring the server at this moment, and closes its clients' connections when it does.
		g.await("<nil>", func() any { return s.Command(g.Context(), "REPLICAOF", host, port).Err() })
	}
	return master, other
}

func (g realGroup) ready(server *testbed.Server) Server {
	return g.CheckServer(g.Context(), g.Status(g.Context()), g.group.Server(server.Addr()), []access.Group{g.group})
}

// Doctor, status and failover name the same flaw, and failover changes nothing.
func TestCommandsAgree(t *testing.T) {
	g := startRealGroup(t)
	master, replica := g.servers[:1], g.servers[2:]
	client := redis.NewClient(&redis.Options{Addr: master[0].Addr(), Username: "locks", Password: "PASSWORD"})
	defer client.Close()
	g.await("PONG", func() any { return client.Ping(t.Context()) })
	g.send(g.servers, "CONFIG", "SET", "maxmemory", "1gb")
	g.await("Ready:true", func() any { return g.ready(master[0]) })
	for _, c := range []struct {
		on               []*testbed.Server
		command          []any
		harm, undo, want string
	}{
		{replica, []any{"ACL", "SETUSER", "replica"}, "off", "on", "is disabled"},
		{replica, []any{"ACL", "SETUSER", "replica"}, "-psync", "+psync", "lacks +psync"},
		{master, []any{"CONFIG", "SET", "masteruser"}, "nobody", "replica", "does not exist"},
		{replica, []any{"ACL", "SETUSER", "sentinel"}, "-exec", "+exec", "lacks +exec"},
		{replica, []any{"CONFIG", "SET", "replica-read-only"}, "no", "yes", "writable replica"},
		{replica, []any{"ACL", "SETUSER", "locks"}, "off", "on", `"locks" is disabled`},
		{replica, []any{"ACL", "SETUSER", "locks", "resetpass"}, ">other", ">PASSWORD", "different password"},
		{replica, []any{"ACL", "SETUSER", "locks"}, "-evalsha", "+evalsha", "may not run scripts"},
		{replica, []any{"ACL", "SETUSER", "locks"}, "resetkeys", "~*", "may not run scripts"},
		{replica, []any{"CONFIG", "SET", "maxmemory-policy"}, "allkeys-lru", "volatile-lru", "its maxmemory-policy setting"},
		{replica, []any{"CONFIG", "SET", "min-replicas-to-write"}, "3", "2", "its min-replicas-to-write setting"},
		{g.servers, []any{"CONFIG", "SET", "replica-priority"}, "0", "100", "replica-priority 0"},
	} {
		g.send(c.on, append(c.command, c.harm)...)
		g.awaitStop(master[0], c.want, true)
		state := g.ready(master[0])
		r, err := failover.Run(t.Context(), failover.Config{Group: g.group})
		if !state.Misconfigured || fmt.Sprint(err) != "nothing was changed: "+state.Error || r != (failover.Result{}) {
			t.Fatalf("%s: status returned %+v, and failover %+v and %v", c.want, state, r, err)
		}
		if found := g.doctor().([]Finding); !slices.ContainsFunc(found, func(f Finding) bool { return f.BlocksFailover && f.Text+": "+f.Do == state.Error }) {
			t.Errorf("%s: doctor found %+v", c.want, found)
		}
		g.send(c.on, append(c.command, c.undo)...)
	}
}

// A setting that keeps the Sentinels from becoming ready is named by both status and doctor.
func TestSettingsThatWaitingCannotFix(t *testing.T) {
	for want, c := range map[string]struct{ harm, undo []any }{
		"replica-priority 0":        {[]any{"CONFIG", "SET", "replica-priority", 0}, []any{"CONFIG", "SET", "replica-priority", 1}},
		"lacks &__sentinel__:hello": {[]any{"ACL", "SETUSER", "sentinel", "resetchannels"}, []any{"ACL", "SETUSER", "sentinel", "&*"}},
	} {
		t.Run(want, func(t *testing.T) {
			g := startSlowGroup(t)
			g.send(g.servers, c.harm...)
			g.awaitStop(g.servers[0], want, true)
			g.awaitStop(g.servers[1], want, true)
			g.await(want, g.doctor)
			// The fix counts at once, although the Sentinels take a while to notice it.
			g.send(g.servers, c.undo...)
			g.awaitStop(g.servers[0], "", false)
			g.awaitStop(g.servers[1], "Ready:true", false)
		})
	}
}

// A Sentinel without auth-pass ends the manual's retry loops, and all three commands name the setting.
func TestSentinelThatCannotAuthenticate(t *testing.T) {
	g := startSlowGroup(t)
	g.send(g.bed.Sentinels()[2:], "SENTINEL", "SET", g.group.Name, "auth-pass", "")
	g.send(g.servers, "CLIENT", "KILL", "USER", "sentinel") // Redis 6.2 keeps its connections.
	g.awaitStop(g.servers[0], "rejects the Sentinel", true)
	g.awaitStop(g.servers[1], "rejects the Sentinel", true)
	g.await("Misconfigured:true", func() any { return g.ready(g.servers[1]) })
	g.await("rejects the Sentinel", g.doctor)
	if r, err := failover.Run(t.Context(), failover.Config{Group: g.group}); r.Retry || !strings.Contains(fmt.Sprint(err), "auth-pass") {
		t.Errorf("got %+v and %v", r, err)
	}
}

// Waiting can help if the only replica that Sentinel may promote is down.
func TestPromotableReplicaIsDown(t *testing.T) {
	g := startSlowGroup(t)
	g.send(g.servers[1:2], "CONFIG", "SET", "replica-priority", 0)
	if err := g.servers[2].Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	survey := func() groupSurvey { return g.survey(t.Context(), []access.Group{g.group})[0] }
	for i := range g.bed.Sentinels() {
		g.await("s_down", func() any { return survey().Views[i].Replicas })
	}
	if flaw := survey().Obstacle(1); flaw != nil {
		t.Errorf("got %v", flaw)
	}
}

// After a failover to a server that rejects all replicas, no server can be stopped.
func TestNewMasterRejectsReplicas(t *testing.T) {
	g := startSlowGroup(t)
	g.send(g.servers[1:], "ACL", "SETUSER", "replica", "-psync")
	g.await("lacks +psync there Why:if ", g.doctor)
	master, other := g.failOver()
	g.awaitStop(g.servers[0], "lacks +psync", true)
	g.awaitStop(other, "lacks +psync", true)
	g.await(master.Addr()+`, because the user "replica" lacks +psync there Why:a replica that is rejected`, g.doctor)
}

// Even if the cause cannot be read, the old master must keep running, and doctor lists the likely causes.
func TestNewMasterRejectsReplicasForAnUnknownReason(t *testing.T) {
	g := startSlowGroup(t)
	g.send(g.servers[1:], "ACL", "SETUSER", "replica", "-psync")
	g.send(g.servers, "ACL", "SETUSER", "admin", "-acl")
	g.failOver()
	g.awaitStop(g.servers[0], "has not synced from its successor", false)
	g.await("likely causes are a wrong masterauth", g.doctor)
}

// Replicas with a wrong password can be restarted to correct it, even if no other replica is left.
func TestReplicasWithAWrongPasswordCanStop(t *testing.T) {
	g := startSlowGroup(t)
	g.send(g.servers[1:], "CONFIG", "SET", "masterauth", "wrong")
	g.send(g.servers[:1], "CLIENT", "KILL", "TYPE", "replica")
	g.await("differs from masterauth Why:a replica that is rejected", g.doctor)
	g.awaitStop(g.servers[1], "Ready:true", false)
	g.awaitStop(g.servers[0], "differs from masterauth", true)
	g.await("Misconfigured:true", func() any { return g.ready(g.servers[1]) })
	if r, err := failover.Run(t.Context(), failover.Config{Group: g.group}); r.Retry || !isMisconfigured(err) {
		t.Errorf("got %+v and %v", r, err)
	}
}

// Doctor does not blame the address if the Sentinels report a replica as the master.
func TestAdviceWithoutAMaster(t *testing.T) {
	g := startSlowGroup(t)
	g.send(g.servers[:1], "REPLICAOF", "127.0.0.1", 0)
	if got := fmt.Sprint(g.doctor()); !strings.Contains(got, advice.PromoteAgain.String()) || strings.Contains(got, "address") {
		t.Errorf("got %s", got)
	}
}

// Doctor does not blame the user for a renamed command, and says what it cannot see.
func TestAdviceAboutRenamedConfig(t *testing.T) {
	g := startRealGroup(t, "--rename-command", "CONFIG", "secret")
	g.await("even if sentinel.conf is correct", g.doctor)
	if got := fmt.Sprint(g.doctor()); !strings.Contains(got, "has renamed or disabled CONFIG, so") || strings.Contains(got, "this Redis user") {
		t.Errorf("got %s", got)
	}
}

// During a joint configuration, Status and Configuration show a ticket whose key nobody else can lock.
func TestStatusOfTicketDuringChange(t *testing.T) {
	for _, change := range [][2]string{{"a", "abc"}, {"abc", "abcde"}, {"abc", "def"}} {
		t.Run(change[0]+" to "+change[1], func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abcdef")
				l := all.ready(t, change[0])
				detach(t, l, "report")
				d := all.operator(t, change[0], schema.Settings{})
				done := make(chan struct{})
				go func() {
					defer close(done)
					all.changeFrom(t, change[0], change[1])
				}()
				for d.Nodes(t.Context()).Complete {
					time.Sleep(time.Second)
				}
				time.Sleep(time.Second)
				state := d.Status(t.Context(), "report").Keys[0].State
				listed, _ := d.List(t.Context(), "")
				holder, _ := l.Holder(t.Context(), "report")
				_, err := l.TryLock(t.Context(), "report")
				if d.Nodes(t.Context()).Complete {
					t.Error("the change was over too soon")
				}
				if state != Held || holder.Name == "" {
					t.Errorf("Status says %q, List has %v, Holder says %q; TryLock finds it held: %v",
						state, keysOf(listed), holder.Name, errors.Is(err, redlock.ErrHeld))
				}
				<-done
			})
		})
	}
}

func (all servers) changeFrom(t *testing.T, present, next string) {
	err := all.operator(t, present, schema.Settings{}).Change(t.Context(), addrs(next), schema.Settings{}, func(Step) {})
	if err != nil {
		t.Error(err)
	}
}

func keysOf(s Status) (keys []string) {
	for _, k := range s.Keys {
		keys = append(keys, k.Key)
	}
	return keys
}
