package main

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file types the pages in docs/deploy for Sentinel and for a cluster, from empty machines to
// clients that lock. The manual's machines 10.0.0.1 to 10.0.0.3 are three loopback addresses.

// With the files of docs/deploy, replicas and Sentinels log in. All of them can be restarted without a
// failed request, and holders keep their leases through SENTINEL FAILOVER, too.
func TestDeploySentinel(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.maxTTL = redlock.DefaultTTL // as in the manual
	s.setUpSentinel()
	s.wantOutput(s.exits(1, "redlock status -a 10.0.0.1:26379"), "?master_name=NAME")
	s.restartAll(restartGroup, s.restartMachine)

	leases := s.holdLeases()
	old := s.masters()[0]
	s.await("a failover", func() error { return s.sentinels()[0].do("SENTINEL", "FAILOVER", "main").Err() })
	s.await("the old master to follow", func() error { return old.shows("master_link_status:up", "INFO", "replication") })
	s.wantLocks()
	s.wantHeld(leases)
	s.judge()
}

// If Sentinel cannot promote a replica, the manual's scripts stop after one attempt, which loses no lease.
// The stop hook then still lets an uninstall finish.
func TestDeploySentinelThatCannotPromote(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	s.maxTTL = redlock.DefaultTTL
	s.setUpSentinel()
	s.becomeAdmin()
	leases := s.holdLeases()
	s.wantOneFailedAttempt()
	s.wantLocks()
	s.wantHeld(leases)
	s.judge()

	sentinel := s.sentinels()[0]
	shutDown(sentinel)
	s.wantOutput(s.exits(1, "redlock status --json --can-stop "+s.servers()[1].addr()), `"missing":true`)
	boot(sentinel)
	s.scaleToZero(restartGroup)
}

// All servers of the cluster of docs/deploy can be restarted without a failed request. The cluster
// outlives a zone: no lease is lost, and clients get locks while the zone stays down.
func TestDeployCluster(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	s.maxTTL = 5 * time.Second // the test sits through about eight restart waits
	s.setUpCluster(2)
	s.wantOutput(s.exits(1, "redlock status -a 10.0.0.1:6379"), "?cluster=true")
	s.restartAll(restartCluster, s.restartServer)

	leases := s.holdLeases()
	zone := s.zone(1)
	if masters := without(s.masters(), zone); len(masters) != 2 {
		t.Fatalf("the other zones have %d masters, want one each", len(masters))
	}
	crash(zone...)
	s.wantLocks()
	s.exits(0, `until redlock status --json | grep -q '"granting":3'; do sleep 1; done`)
	s.wantHeld(leases)
	s.judge()
}

// A server starts from a sample file with each edit that the text suggests, and the clients' user can then lock.
// The cluster's file has no key pattern to edit.
func TestEditedSampleFiles(t *testing.T) {
	t.Parallel()
	allKeys := regexp.MustCompile("Replace `([^`]*)`[^.]* with `~\\*`").FindStringSubmatch(read(t, mastersPage))
	if allKeys == nil {
		t.Fatal("the manual does not say how to allow all keys")
	}

	for _, c := range []struct {
		name    string
		edit    func(*site)
		command string
	}{
		{"all keys", func(s *site) { s.edit(allKeys[1], "~*") }, "redlock run nightly -- true"},
		{"two prefixes", func(s *site) { s.edit("~orders/*", "~jobs/* ~carts/*") }, "redlock run carts/1 -- true"},
		{
			"no client certificates",
			func(s *site) {
				s.useTLS()
				s.tlsConf = strings.Replace(s.tlsConf, "tls-auth-clients yes", "tls-auth-clients no", 1)
			},
			"REDLOCK_TLS_CERT= REDLOCK_TLS_KEY= redlock run orders/42 -- true",
		},
	} {
		for _, page := range []string{mastersPage, sentinelPage} {
			t.Run(c.name+" in "+filepath.Base(page), func(t *testing.T) {
				s := newSite(t)
				s.conf = firstBlock(t, page, "conf")
				c.edit(s)
				s.nodes = s.machines[:1]
				startEmpty(s.nodes...)
				s.exits(0, "redlock init --new")
				s.exits(0, asLocks+c.command)
			})
		}
	}
}

// A group whose certificates are valid only for servers works with a second certificate from another CA.
func TestSeparateClientCertificates(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	s.maxTTL = redlock.DefaultTTL
	s.useTLS()
	public, private := newAuthority(t), newAuthority(t)
	public.isForServers = true
	trust(t, s.path("ca.crt"), public, private)
	s.issueFrom(public, "node")
	s.issueFrom(private, "client", "peer")
	s.tlsConf += "tls-client-cert-file /etc/redis/peer.crt\ntls-client-key-file /etc/redis/peer.key\n"

	sentinelGroup(s)
	s.awaitReady()
	s.wantOutput(s.exits(0, "redlock doctor"), "warnings: 0")
}

// idleModule is the source of a Redis module that does nothing. Like any module, it refuses to be loaded twice.
const idleModule = `int RedisModule_OnLoad(void **ctx, void *argv, int argc) {
	int (*find)(const char *, void *) = ctx[0], (*is_taken)(const char *);
	void (*set_name)(void *, const char *, int, int);
	find("RedisModule_IsModuleNameBusy", &is_taken);
	find("RedisModule_SetModuleAttribs", &set_name);
	if (is_taken("idle")) return 1;
	set_name(ctx, "idle", 1, 1);
	return 0;
}`

// The CONFIG REWRITE of a failover copies an included module into redis.conf. Once the module is loaded only there,
// as the Sentinel page asks, the server restarts after any number of rewrites.
func TestModulesSurviveARewrite(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	if _, err := exec.LookPath("cc"); err != nil {
		missing(t, fmt.Errorf("%w: %w", testbed.ErrMissing, err))
	}
	write(t, s.path("idle.c"), idleModule)
	s.exits(0, "cc -shared -fPIC -o idle.so idle.c")
	write(t, s.path("modules.conf"), "loadmodule "+s.path("idle.so"))
	m := s.machines[0]
	m.ownConf = firstBlock(t, sentinelPage, "conf") + "include " + s.path("modules.conf")
	startEmpty(m)

	write(t, s.path("modules.conf"), "")
	for range 2 {
		m.must("CONFIG", "REWRITE")
		shutDown(m)
		boot(m)
		s.wantOutput(m.must("MODULE", "LIST"), "idle")
	}
}

// The manual's boot script starts a service that can lock, both on new nodes and while two of five are out.
func TestBootScript(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setMaxTTL(shortTTL)
	s.nodes = s.machines[:5]
	_, section, _ := strings.Cut(read(t, mastersPage), "\n## The first start\n")
	start := func(want int) string {
		return s.exits(want, blocks(section, "sh")[0], "exec /usr/local/bin/orders", "redlock run --no-wait orders/42 -- true")
	}

	startEmpty(s.nodes[:4]...)
	start(1)
	startEmpty(s.nodes[4])
	start(0)

	crash(s.nodes[:2]...)
	startEmpty(s.nodes[1])
	s.wantOutput(start(0), "refused")
	s.exits(1, "redlock doctor")
}

// Servers that are in use grant a lock once the manual's command has returned, and keep another library's.
func TestServersInUse(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setMaxTTL(shortTTL)
	s.nodes = s.machines[:3]
	startEmpty(s.nodes...)
	for _, n := range s.nodes {
		n.must("SET", "orders/theirs", "owner", "NX", "PX", time.Hour.Milliseconds())
	}

	_, section, _ := strings.Cut(read(t, mastersPage), "\n## Servers that are already in use\n")
	s.wantOutput(s.exits(0, blocks(section, "sh")[0]), "ends by itself")
	s.wantNewcomerLock()
	s.exits(75, "redlock run --no-wait orders/theirs -- true")
}

func (s *site) setUpSentinel() {
	s.t.Helper()
	text := read(s.t, sentinelPage)
	files := blocks(text, "conf")
	for zone := 1; zone <= 3; zone++ {
		s.place(zone, 6379)
		s.place(zone, 26379).isSentinel = true
	}
	own := strings.NewReplacer(s.groupedNames()...).Replace
	replicaOf := regexp.MustCompile("`(replicaof .*?)`").FindStringSubmatch(text)[1]
	for i, m := range s.servers() {
		m.ownConf = files[0] + m.ownConf
		if i > 0 {
			m.ownConf += own(replicaOf)
		}
	}
	startEmpty(s.servers()...)
	for _, replica := range s.servers()[1:] {
		s.awaitReplica(s.servers()[0], replica)
	}
	for _, m := range s.sentinels() {
		m.ownConf = own(files[1]) + m.ownConf
	}
	startEmpty(s.sentinels()...)
	s.finishSetUp(text, blocks(text, "sh")[0])
	for _, m := range s.sentinels() {
		s.await("the Sentinels to meet", func() error { return m.shows("OK 3 usable", "SENTINEL", "CKQUORUM", "main") })
	}
}

// awaitReplica waits until both servers consider the replica to be in sync. Either may be the first to do so.
func (s *site) awaitReplica(master, replica *machine) {
	s.t.Helper()
	online := fmt.Sprintf("port=%d,state=online", replica.port)
	s.await("the full sync", func() error { return replica.shows("master_link_status:up", "INFO", "replication") })
	s.await("the master to list its replica", func() error { return master.shows(online, "INFO", "replication") })
}

// setUpCluster forms the manual's cluster, but with the given number of replicas per shard.
func (s *site) setUpCluster(replicas int) {
	s.t.Helper()
	s.finishSetUp(s.formCluster(replicas))
}

// formCluster is the part of setUpCluster that involves no clients. It returns the arguments of finishSetUp.
func (s *site) formCluster(replicas int) (text, remaining string) {
	s.t.Helper()
	text = read(s.t, clusterPage)
	text = regexp.MustCompile(`(?i)(replicas[ =:]+)2`).ReplaceAllString(text, fmt.Sprint("${1}", replicas))
	if replicas == 1 {
		text = regexp.MustCompile(` \S+:6381`).ReplaceAllString(text, "")
	}
	for zone := 1; zone <= 3; zone++ {
		for port := 6379; port <= 6379+replicas; port++ {
			s.placeInCluster(zone, port)
		}
	}
	startEmpty(s.grouped...)
	commands := blocks(text, "sh")
	s.exits(0, commands[0])
	s.await("the servers to agree", func() error {
		for _, m := range s.grouped {
			if err := m.shows("cluster_state:ok", "CLUSTER", "INFO"); err != nil {
				return err
			}
			if err := m.shows(fmt.Sprintf(`master_link_status:up|(?s)(state=online.*){%d}`, replicas), "INFO", "replication"); err != nil {
				return err
			}
		}
		return nil
	})
	return text, commands[1]
}

// finishSetUp runs the commands that lead to a first lock, and starts clients with the address and
// settings of the section's example program.
func (s *site) finishSetUp(text, commands string) {
	s.t.Helper()
	if *fullRestart {
		s.maxTTL = redlock.DefaultMaxTTL
	}
	isPlain := s.config.Mode == redlock.Plain
	if isPlain {
		s.wantOutput(read(s.t, mastersPage), "skip `init`, don't set `Replicas` or `REDLOCK_REPLICAS`")
		commands = regexp.MustCompile(`redlock init .*`).ReplaceAllString(commands, "")
	}
	output := s.exits(0, commands)
	s.wantOutput(output, "grants locks at 127.0.0.")
	s.wantOutput(output, "problems: 0")
	s.wantOutput(output, "locked")

	own := strings.NewReplacer(append(s.groupedNames(), "/etc/redlock/", s.dir+"/")...).Replace
	for _, line := range regexp.MustCompile(`(?m)^export (.*)`).FindAllStringSubmatch(commands, -1) {
		s.exports = append(s.exports, own(line[1]))
	}
	program, address := blocks(text, "go")[0], ""
	for _, part := range regexp.MustCompile(`"(.*)"`).FindAllStringSubmatch(program, -1) {
		address += own(part[1])
	}
	s.given = []string{s.secured(address)}
	if !isPlain {
		s.config.Replicas, _ = strconv.Atoi(regexp.MustCompile(`Replicas: (\d+)`).FindStringSubmatch(program)[1])
	}
	s.restartClients()
}

// becomeAdmin drops the client's credentials from the shell, so that those of operations.md apply.
func (s *site) becomeAdmin() {
	s.exports = slices.DeleteFunc(s.exports, func(line string) bool { return strings.Contains(line, "USER=locks") })
}

// place returns the server that the manual puts at the given port on a zone's machine.
func (s *site) place(zone, port int) *machine {
	if runtime.GOOS != "linux" {
		s.t.Skip("only Linux has more than one loopback address")
	}
	m := newMachineAt(s, fmt.Sprint("127.0.0.", 1+zone), fmt.Sprint(zone, "-", port))
	m.name = fmt.Sprintf("10.0.0.%d:%d", zone, port)
	m.ownConf = "bind-source-addr " + m.host + "\n" // as if it had its own machine
	s.grouped = append(s.grouped, m)
	return m
}

// placeInCluster is like place, for a server with the manual's redis.conf for a cluster.
func (s *site) placeInCluster(zone, port int) *machine {
	m := s.place(zone, port)
	bus := newMachineAt(s, m.host, "") // The default cluster bus port is 10000 higher, where other tests' servers listen.
	m.ownConf = firstBlock(s.t, clusterPage, "conf") + m.ownConf + fmt.Sprintln("cluster-port", bus.port)
	if slices.Contains(testutil.ClusterMode(s.t), "--cluster-bus-port-protected-mode") { // The page says so for Redis 8.12.
		m.ownConf += "cluster-bus-port-protected-mode no\n"
	}
	return m
}

// groupedNames returns replacement pairs that map the manual's addresses for group and cluster servers
// to the ones used in this test.
func (s *site) groupedNames() (pairs []string) {
	for _, m := range s.grouped {
		for _, separator := range []string{":", " ", " -p "} {
			pairs = append(pairs, strings.Replace(m.name, ":", separator, 1), m.host+separator+strconv.Itoa(m.port))
		}
	}
	return pairs
}

func (s *site) groupedWhere(keep func(*machine) bool) []*machine {
	return slices.DeleteFunc(slices.Clone(s.grouped), func(m *machine) bool { return !keep(m) })
}

func (s *site) servers() []*machine {
	return s.groupedWhere(func(m *machine) bool { return !m.isSentinel })
}

func (s *site) sentinels() []*machine { return without(s.grouped, s.servers()) }

func (s *site) masters() []*machine {
	return s.groupedWhere(func(m *machine) bool { return m.shows("role:master", "INFO", "replication") == nil })
}

func (s *site) zone(number int) []*machine {
	return s.groupedWhere(func(m *machine) bool { return strings.HasPrefix(m.name, fmt.Sprintf("10.0.0.%d:", number)) })
}

// shows returns nil if the server's reply to a command matches a pattern.
func (m *machine) shows(pattern string, command ...any) error {
	reply, err := m.do(command...).Result()
	if err == nil && !regexp.MustCompile(pattern).MatchString(fmt.Sprint(reply)) {
		err = fmt.Errorf("%s: %v has no %s: %v", m.name, command, pattern, reply)
	}
	return err
}

// holdLeases returns leases with the default TTL, capped by MaxTTL, whose renewals are staggered.
func (s *site) holdLeases() (leases []*redlock.Lease) {
	const count = 30
	locker := dial(s.t, s.urls(), s.config)
	for i := range count {
		leases = append(leases, lock(s.t, locker, fmt.Sprint("orders/held-", i)))
		time.Sleep(redlock.DefaultTTL / 3 / count)
	}
	return leases
}

// wantHeld unlocks leases, and fails the test if any was lost.
func (s *site) wantHeld(leases []*redlock.Lease) {
	s.t.Helper()
	var lost []error
	for _, lease := range leases {
		if err := lease.Unlock(context.Background()); err != nil {
			lost = append(lost, err)
		}
	}
	if len(lost) > 0 {
		s.t.Errorf("%d of %d leases were lost: %v", len(lost), len(leases), lost[0])
	}
}
