package sentinel

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inherited"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/node"
)

func TestMain(m *testing.M) {
	inherited.Reset()
	m.Run()
}

// startServer returns a client of a new redis-server with these arguments.
func startServer(t *testing.T, args ...string) *redis.Client {
	t.Helper()
	bed, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Process, Nodes: 1, Args: args})
	if errors.Is(err, testbed.ErrMissing) && os.Getenv("CI") == "" {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	client := node.Connect(t.Context(), &redis.Options{Addr: bed.Addrs()[0]}, time.Minute)
	t.Cleanup(func() {
		_ = client.Close()
		_ = bed.Close()
	})
	return client
}

func wantFlaw(t *testing.T, check string, got *Flaw, want string) {
	t.Helper()
	if (got == nil) != (want == "") || !strings.Contains(fmt.Sprint(got), want) {
		t.Errorf("%s: got %v, want %q", check, got, want)
	}
}

// A disabled command rules out a promotion. A renamed one only may, because Sentinel can be told its name.
func TestRenamedCommands(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ command, name, promotion, renamed, demotion string }{
		{"FLUSHALL", "", "", "", ""},
		{"CONFIG", "", "has disabled CONFIG", "", ""},
		{"CONFIG", "secret", "", "has renamed CONFIG", ""},
		{"SLAVEOF", "", "has disabled SLAVEOF", "", ""},
		{"SLAVEOF", "secret", "", "has renamed SLAVEOF", ""},
		{"REPLICAOF", "secret", "", "", "needs REPLICAOF"},
		{"CLIENT", "", "has disabled CLIENT", "", "needs CLIENT"},
		{"EXEC", "", "has disabled EXEC", "", "needs EXEC"},
		{"MULTI", "", "", "", "needs MULTI"},
	} {
		t.Run(c.command+"="+c.name, func(t *testing.T) {
			s := ReadSetup(t.Context(), "server", startServer(t, "--rename-command", c.command, c.name))
			wantFlaw(t, "promotion", s.CheckPromotion(), c.promotion)
			wantFlaw(t, "renamed", s.CheckRenamed(), c.renamed)
			wantFlaw(t, "demotion", s.CheckDemotion(), c.demotion)
		})
	}
}

// Only Redis 6.2 forces a full sync on the replicas of a demoted master that serves no stale data.
func TestStaleData(t *testing.T) {
	t.Parallel()
	server, want := startServer(t), ""
	wantFlaw(t, "by default", ReadSetup(t.Context(), "server", server).CheckDemotion(), "")
	if strings.Contains(server.Info(t.Context()).Val(), "redis_version:6.2") {
		want = "replica-serve-stale-data"
	}
	if err := server.ConfigSet(t.Context(), "replica-serve-stale-data", "no").Err(); err != nil {
		t.Fatal(err)
	}
	wantFlaw(t, "without stale data", ReadSetup(t.Context(), "server", server).CheckDemotion(), want)
}

// For random ACL rules, CheckPromotion finds a flaw exactly if Sentinel's transaction fails to promote a replica.
func TestPermissionsAgreeWithRedis(t *testing.T) {
	t.Parallel()
	ctx, admin, random := t.Context(), startServer(t), rand.New(rand.NewPCG(1, 2))
	rules := strings.Fields("@all @admin @dangerous @transaction @connection @slow @fast multi exec slaveof replicaof " +
		"config config|rewrite config|get client client|kill client|list")
	outcomes := map[bool]int{}
	for i := range 200 {
		user := fmt.Sprint("user", i)
		setUser := func(rule string) error { return admin.Do(ctx, "ACL", "SETUSER", user, rule).Err() }
		if err := errors.Join(setUser("on"), setUser(">password"), setUser("+@all"), admin.Do(ctx, "REPLICAOF", "127.0.0.1", 0).Err()); err != nil {
			t.Fatal(err)
		}
		sentinel := node.Connect(ctx, &redis.Options{Addr: admin.Options().Addr, Username: user, Password: "password"}, time.Minute)
		if err := sentinel.Do(ctx, "CLIENT", "SETNAME", "sentinel-0123abcd-cmd").Err(); err != nil {
			t.Fatal(err)
		}
		var applied []string
		for range random.IntN(6) {
			rule := string("+--"[random.IntN(3)]) + rules[random.IntN(len(rules))]
			if random.IntN(8) == 0 {
				rule = "(+" + rule[1:] + ")"
			}
			if setUser(rule) == nil { // Redis 6.2 has no selectors, and cannot remove a subcommand.
				applied = append(applied, rule)
			}
		}
		setup := ReadSetup(ctx, "server", admin)

		pipe := sentinel.Pipeline()
		for _, command := range [][]any{{"MULTI"}, {"SLAVEOF", "NO", "ONE"}, {"CONFIG", "REWRITE"}, {"CLIENT", "KILL", "TYPE", "pubsub"}, {"EXEC"}} {
			pipe.Do(ctx, command...)
		}
		_, _ = pipe.Exec(ctx) // Like Sentinel, look at the role instead.
		promoted := strings.Contains(admin.Info(ctx, "replication").Val(), "role:master")
		if flaw := setup.CheckPromotion(); setup.Err != nil || promoted != (flaw == nil) {
			t.Errorf("%v: promoted is %v, but got the flaw %v and the error %v", applied, promoted, flaw, setup.Err)
		}
		outcomes[promoted]++
		_ = admin.Do(ctx, "ACL", "DELUSER", user) // This also closes the user's connection.
		_ = sentinel.Close()
	}
	if outcomes[true] < 20 || outcomes[false] < 20 {
		t.Errorf("got the outcomes %v, want enough of each", outcomes)
	}
}
