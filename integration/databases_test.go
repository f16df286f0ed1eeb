package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests clients whose addresses name different databases. In-memory nodes run scripts only in database 0.

// databaseSite is three servers, and a way to reach each of their databases.
type databaseSite struct {
	*testing.T
	bed  *testbed.Bed
	urls []string // by node; DB stands for the database
}

// inDatabaseSites runs test on independent masters, on Sentinel groups, and with TLS and the manual's user.
func inDatabaseSites(t *testing.T, test func(databaseSite)) {
	testutil.Long(t)
	t.Parallel()
	for name, urlOf := range map[string]func(*testing.T, *testbed.Node, string) string{
		"masters":  func(_ *testing.T, _ *testbed.Node, addr string) string { return "redis://" + addr + "/DB" },
		"Sentinel": behindSentinel,
		"TLS":      withTLSAndUser,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := databaseSite{T: t, bed: start(t, testbed.Spec{Nodes: 3})}
			for i, n := range s.bed.Nodes() {
				s.urls = append(s.urls, urlOf(t, n, s.bed.Addrs()[i]))
			}
			test(s)
		})
	}
}

func behindSentinel(t *testing.T, _ *testbed.Node, addr string) string {
	host, port, _ := strings.Cut(addr, ":")
	own := testutil.FreePort(t)
	file := filepath.Join(t.TempDir(), "sentinel.conf")
	write(t, file, fmt.Sprintf("bind 127.0.0.1\nport %s\nsentinel monitor group%s %s %[2]s 1\n", own, port, host))
	testutil.StartRedis(t, file, "--sentinel")
	return fmt.Sprintf("redis://127.0.0.1:%s/DB?master_name=group%s", own, port)
}

func withTLSAndUser(t *testing.T, n *testbed.Node, _ string) string {
	dir, port := t.TempDir(), testutil.FreePort(t)
	signer := newAuthority(t)
	signer.issue(t, dir+"/node")
	trust(t, dir+"/ca.crt", signer)
	for _, setting := range [][2]string{
		{"tls-auth-clients", "no"}, {"tls-cert-file", dir + "/node.crt"}, {"tls-key-file", dir + "/node.key"}, {"tls-port", port},
	} {
		ask(t, n, "CONFIG", "SET", setting[0], setting[1])
	}

	addUser(t, n, "")
	return "rediss://locks:secret@localhost:" + port + "/DB?tls_ca=" + dir + "/ca.crt"
}

// addUser creates a user with the rules that the manual lists, followed by more.
func addUser(t *testing.T, n *testbed.Node, more string) {
	command := []any{"ACL", "SETUSER", "locks", "on", ">secret", "~orders/*"}
	for rule := range strings.FieldsSeq(nodeerr.ACL + " " + more) {
		command = append(command, rule)
	}
	ask(t, n, command...)
}

// addrs returns the addresses of the given database on each node.
func (s databaseSite) addrs(databases ...int) (addrs []string) {
	for i, number := range databases {
		addrs = append(addrs, strings.Replace(s.urls[i], "/DB", fmt.Sprint("/", number), 1))
	}
	return addrs
}

func (s databaseSite) database(node, number int) *redis.Client {
	return testutil.Client(s, &redis.Options{Addr: s.bed.Addrs()[node], DB: number})
}

// storeSettings begins to set up a database as a node, but stores no configuration.
func (s databaseSite) storeSettings(node, number int) {
	settings := schema.Settings{MaxTTL: brief.MaxTTL, Nodes: len(s.urls)}
	_, err := schema.ReadInfo(s.Context(), s.database(node, number), settings, schema.Update{Settings: true})
	testutil.Must(s, err)
}

func (s databaseSite) awaitAllGranting(l *redlock.Locker) {
	s.Helper()
	testutil.Until(s, "all nodes to grant locks", func() bool {
		health, _ := l.Check(s.Context())
		return health.Granting() == len(s.urls)
	})
}

// wantRefusal checks that a client with a mistyped list gets no lock, and learns the right database.
func (s databaseSite) wantRefusal(l *redlock.Locker, right int) {
	s.Helper()
	ctx, cancel := context.WithTimeout(s.Context(), 3*schema.RestartWait(brief.MaxTTL))
	defer cancel()

	_, _ = l.Check(ctx)
	_, err := l.Lock(ctx, "orders/1")
	wantErr(s.T, err, redlock.ErrNoQuorum, fmt.Sprint("is in database ", right))
	if l.SkipRestartWait(s.Context()) == nil {
		s.Error("Init has accepted the list")
	}
}

// A client that names the database for only one node neither gets a ticket's key, nor disturbs the other clients.
func TestMistypedDatabases(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		right := ready(s, s.addrs(2, 2, 2), brief)
		_, err := lock(s.T, right, "orders/1").DetachFor(s.Context(), time.Hour)
		testutil.Must(s, err)

		for _, databases := range [][]int{{0, 0, 2}, {2, 0, 0}, {1, 2, 99}} {
			s.wantRefusal(dial(s, s.addrs(databases...), brief), 2)
		}

		if health, err := right.Check(s.Context()); health.Granting() != 3 {
			s.Errorf("the right client got %+v and %v", health, err)
		}
		if _, err := right.TryLock(s.Context(), "orders/1"); !errors.Is(err, redlock.ErrHeld) {
			s.Errorf("the right client got %v, want the key to be held", err)
		}
	})
}

// While a server is empty, nothing shows which database is right, so a mistyped client begins a takeover there. It
// must not finish that takeover once the node is back in its own database.
func TestMistypedDatabasesAcrossRestarts(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		right := ready(s, s.addrs(2, 2, 2), brief)
		testutil.Must(s, right.Close()) // It would restore each node before the mistyped client sees it empty.

		for node := range 2 {
			testutil.Must(s, s.database(node, 2).FlushDB(s.Context()).Err())
			mistyped := dial(s, s.addrs(0, 0, 2), brief)
			_, _ = mistyped.Check(s.Context())
			testutil.Must(s, mistyped.Close())

			right = dial(s, s.addrs(2, 2, 2), brief)
			s.awaitAllGranting(right)
			testutil.Must(s, right.Close())
		}
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)
	})
}

// The only node whose database the client has named correctly has lost its data, so all its databases are empty.
func TestMistypedDatabasesBesideAnEmptyNode(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		testutil.Must(s, ready(s, s.addrs(2, 2, 2), brief).Close())
		testutil.Must(s, s.database(2, 2).FlushDB(s.Context()).Err())
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)

		s.awaitAllGranting(dial(s, s.addrs(2, 2, 2), brief))
	})
}

// The only address with the right database is that of a server that is not a node yet.
func TestMistypedDatabasesWithANewServer(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		ready(s, s.addrs(2, 2), brief)
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)
	})
}

// The first client has exited during the first restart wait, so the nodes have no configuration yet.
func TestMistypedDatabasesDuringTheSetup(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		for node := range 3 {
			s.storeSettings(node, 2)
		}
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)

		s.awaitAllGranting(dial(s, s.addrs(2, 2, 2), brief))
	})
}

// A deployment accepts clients with its name and with its former names, so any of them may have mistyped the list.
func TestMistypedDatabasesWithAName(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		shop, store := brief, brief
		shop.Deployment, store.Deployment = "shop", "store"
		ready(s, s.addrs(2, 2), shop)
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), shop), 2)

		d, err := inspect.Follow(s.Context(), s.addrs(2, 2), shop)
		testutil.Must(s, err)
		defer d.Close()
		testutil.Must(s, d.Change(s.Context(), s.addrs(2, 2), schema.Settings{Deployment: store.Deployment}, func(inspect.Step) {}))
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), shop), 2)
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), store), 2)
	})
}

// Most of the client's servers are not nodes yet.
func TestMistypedDatabasesBesideOneRedis(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		ready(s, s.addrs(2), brief)
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)
	})
}

// Two deployments share two of their three servers, in different databases. Whichever comes second can still be
// set up, and can recover after all servers have lost their data.
func TestMixedDatabasesBesideAnotherDeployment(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	for name, c := range map[string]struct{ first, second, firstName, secondName string }{
		"the first is in database 0": {first: "/0", second: "/1"},
		"the second has a name":      {first: "/1", second: "/0", secondName: "billing"},
		"the first has a name":       {first: "/1", second: "/0", firstName: "shop"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			addrs := start(t, testbed.Spec{Nodes: 4}).Addrs()
			first := []string{addrs[0] + c.first, addrs[1] + c.first, addrs[2] + c.first}
			second := []string{addrs[0] + c.second, addrs[1] + c.second, addrs[3] + c.first}
			ofFirst, ofSecond := brief, brief
			ofFirst.Deployment, ofSecond.Deployment = c.firstName, c.secondName
			testutil.Must(t, ready(t, first, ofFirst).Close())
			testutil.Must(t, ready(t, second, ofSecond).Close())

			for _, addr := range addrs {
				testutil.Must(t, testutil.Client(t, &redis.Options{Addr: addr}).FlushAll(t.Context()).Err())
			}
			lock(t, dial(t, first, ofFirst), "orders/1")
			lock(t, dial(t, second, ofSecond), "orders/1")
		})
	}
}

// The first deployment's node on the third server suggests that it has lost the other two, which are in a database
// that the second deployment's clients do not read.
func TestMixedDatabasesBesideAnotherName(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		shop, billing := brief, brief
		shop.Deployment, billing.Deployment = "shop", "billing"
		ready(s, s.addrs(0, 0, 1), shop)
		lock(s.T, dial(s, s.addrs(1, 1, 2), billing), "orders/1")
	})
}

// A client has begun to set up the unused databases, so they are no longer empty.
func TestMistypedDatabasesWithSettings(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		ready(s, s.addrs(2, 2, 2), brief)
		for node := range 2 {
			s.storeSettings(node, 0)
		}
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)
	})
}

// The unused databases contain superseded servers, from a takeover by a client that did not look elsewhere.
func TestMistypedDatabasesAfterAnEarlierTakeover(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		right := ready(s, s.addrs(2, 2, 2), brief)
		lock(s.T, right, "orders/2")
		testutil.Must(s, right.Close())

		// Hide the nodes for a while, because such a client did not look for them.
		swap := func() {
			for node := range 2 {
				testutil.Must(s, s.database(node, 2).Do(s.Context(), "SWAPDB", 2, 3).Err())
			}
		}
		swap()
		older := dial(s, s.addrs(0, 0, 2), brief)
		s.awaitAllGranting(older)
		testutil.Must(s, older.Close())
		swap()

		s.awaitAllGranting(dial(s, s.addrs(2, 2, 2), brief))
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)
	})
}

// A mistyped client has been the first to reach two empty servers, so its databases can keep taking over. Doctor's
// advice puts an end to that.
func TestMistypedDatabasesAfterAnEmptyRestart(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		testutil.Must(s, ready(s, s.addrs(2, 2, 2), brief).Close())
		for node := range 2 {
			testutil.Must(s, s.database(node, 2).FlushDB(s.Context()).Err())
		}
		mistyped := dial(s, s.addrs(0, 0, 2), brief)
		s.awaitAllGranting(mistyped)
		testutil.Must(s, mistyped.Close())
		s.awaitAllGranting(dial(s, s.addrs(2, 2, 2), brief))

		d, err := inspect.Open(s.addrs(2, 2, 2), brief)
		testutil.Must(s, err)
		defer d.Close()
		if found := fmt.Sprint(d.Diagnose(s.Context()).Findings); !strings.Contains(found, "also stored in database 0") {
			s.Fatalf("doctor has not found the other database: %s", found)
		}

		for node := range 2 {
			testutil.Must(s, s.database(node, 0).Del(s.Context(), schema.MetaKey, schema.NodesKey).Err())
		}
		s.wantRefusal(dial(s, s.addrs(0, 0, 2), brief), 2)
	})
}

// A mistyped client has set up an empty server in another database, so the right list is refused there. Doctor must
// still copy a ticket among the other nodes.
func TestRepairBesideAWrongDatabase(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	s := databaseSite{T: t, bed: start(t, testbed.Spec{Nodes: 5})}
	for _, addr := range s.bed.Addrs() {
		s.urls = append(s.urls, "redis://"+addr+"/DB")
	}
	right := s.addrs(0, 0, 0, 0, 2)
	holder := ready(t, right, brief)
	_, err := lock(t, holder, "orders/1").DetachFor(t.Context(), time.Hour)
	testutil.Must(t, err)
	stored := func(node, number int) string { return s.database(node, number).Get(t.Context(), "orders/1").Val() }
	testutil.Until(t, "the ticket to reach the nodes that keep their data", func() bool {
		return stored(2, 0) == stored(3, 0) && stored(3, 0) == stored(4, 2)
	})
	testutil.Must(t, holder.Close())
	ticket := stored(2, 0)

	testutil.Must(t, s.database(0, 0).FlushDB(t.Context()).Err())
	mistyped := dial(t, s.addrs(2, 0, 0, 0, 2), brief)
	s.awaitAllGranting(mistyped)
	testutil.Must(t, mistyped.Close())

	testutil.Must(t, s.database(1, 0).FlushDB(t.Context()).Err())
	d, err := inspect.Open(right, brief)
	testutil.Must(t, err)
	defer d.Close()
	testutil.Until(t, "doctor to copy the ticket", func() bool {
		found := fmt.Sprint(d.Diagnose(t.Context()).Findings)
		return strings.Contains(found, "is in database 2") && ticket != "" && stored(1, 0) == ticket
	})
}

// A change of nodes is refused with a mistyped list, and keeps each node's database with a correct one.
func TestChangeWithMixedDatabases(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	addrs := start(t, testbed.Spec{Nodes: 4}).Addrs()
	change := func(given ...string) error {
		d, err := inspect.Follow(t.Context(), given, brief)
		testutil.Must(t, err)
		defer d.Close()
		return d.Change(t.Context(), addrs, schema.Settings{}, func(inspect.Step) {})
	}
	right := []string{addrs[0] + "/0", addrs[1] + "/0", addrs[2] + "/2"}
	l := ready(t, right, brief)

	if err := change(addrs[0]+"/2", right[1], right[2]); !errors.Is(err, members.ErrWrongDatabase) {
		t.Fatalf("with a mistyped list: got %v", err)
	}
	testutil.Must(t, change(right...))
	databaseSite{T: t, urls: addrs}.awaitAllGranting(l)
}

// A deployment that does use several databases recovers from data loss, even beside another one.
func TestMixedDatabasesRecover(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		l := ready(s, s.addrs(0, 0, 2), brief)
		ready(s, s.addrs(2, 2, 0), brief)

		testutil.Must(s, s.database(0, 0).FlushDB(s.Context()).Err())
		testutil.Must(s, s.database(2, 2).FlushDB(s.Context()).Err())
		s.awaitAllGranting(l)
		unlock(s.T, lock(s.T, l, "orders/1"))
	})
}

// Until its only intact node responds, such a deployment's list looks mistyped. Lock must wait for that node.
func TestMixedDatabasesAwaitTheIntactNode(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		testutil.Must(s, ready(s, s.addrs(0, 0, 2), brief).Close())
		testutil.Must(s, ready(s, s.addrs(2, 2, 0), brief).Close())
		for node := range 2 {
			testutil.Must(s, s.database(node, 0).FlushDB(s.Context()).Err())
		}

		cfg := brief
		cfg.NodeTimeout = redlock.DefaultNodeTimeout
		ask(s.T, s.bed.Nodes()[2], "CLIENT", "PAUSE", 4*cfg.NodeTimeout.Milliseconds())
		lock(s.T, dial(s, s.addrs(0, 0, 2), cfg), "orders/1")
	})
}

// It also recovers from a client that has used one database on all servers.
func TestMixedDatabasesOutlastAnotherList(t *testing.T) {
	inDatabaseSites(t, func(s databaseSite) {
		l := ready(s, s.addrs(0, 0, 2), brief)
		other := dial(s, s.addrs(2, 2, 2), brief)
		_, _ = other.Check(s.Context())
		testutil.Must(s, other.Close())

		if s.database(0, 2).Exists(s.Context(), schema.MetaKey).Val() == 0 {
			s.Fatal("the other client has not taken over")
		}
		s.awaitAllGranting(l)
	})
}

// It also recovers if a server lacks the other nodes' database, or does not let the user select it.
func TestMixedDatabasesThatCannotBeRead(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	small := start(t, testbed.Spec{Nodes: 1, Args: []string{"--databases", "1"}})
	others := start(t, testbed.Spec{Nodes: 2})
	addUser(t, others.Nodes()[0], "-select")
	addrs := []string{small.Addrs()[0] + "/0", "redis://locks:secret@" + others.Addrs()[0] + "/0", "redis://" + others.Addrs()[1] + "/2"}
	l := ready(t, addrs, brief)

	ask(t, small.Nodes()[0], "FLUSHALL")
	ask(t, others.Nodes()[0], "FLUSHALL")
	databaseSite{T: t, urls: addrs}.awaitAllGranting(l)
}
