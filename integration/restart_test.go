package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file runs the procedures from docs/deploy that restart all servers of a Sentinel group or a
// cluster. The tests in deploy_test.go call them on the servers that they have set up.

var fullRestart = flag.Bool("full-restart", false,
	"TestDeploy…: have the default MaxTTL, and restart all servers twice: by hand, and as a StatefulSet does")

const (
	restartGroup   = "Restart a Sentinel group"
	failOverAlone  = "Fail over with Sentinel alone"
	restartCluster = "Restart a cluster"
	restartPods    = "Restart by a StatefulSet"
)

// restartAll restarts every server and Sentinel, while a service locks and another program writes. No
// request may fail, and no lease may be lost. By default, the first zone is restarted manually, and the
// others as a StatefulSet would restart them.
func (s *site) restartAll(procedure string, byHand func(server *machine)) {
	s.t.Helper()
	first, pods := s.servers(), s.servers()
	if *fullRestart {
		masters := s.masters()
		first = append(without(first, masters), masters...) // as the manual says
	} else {
		first, pods = without(s.zone(1), s.sentinels()), without(pods, s.zone(1))
	}
	service := s.startService()
	defer service.stop()
	masters := s.masters()
	for _, server := range first {
		byHand(server)
	}
	service.report("by hand")
	s.rollOut(procedure, pods)
	if procedure == restartCluster {
		s.giveBack(masters)
	}
	service.report("by a StatefulSet")
}

// as returns the arguments for a [strings.Replacer] that puts m's address into the manual's commands.
func (m *machine) as() []string {
	return []string{"SERVER=10.0.0.1 PORT=6379", fmt.Sprintf("SERVER=%s PORT=%d", m.host, m.port)}
}

// remember is the action for a step that sets shell variables. It keeps them set for later steps.
func remember(m *machine) func(*step) {
	return func(st *step) {
		st.run(m.as()...)
		own := strings.NewReplacer(slices.Concat(m.as(), st.site.groupedNames(), []string{"/etc/redlock/", st.site.dir + "/"})...)
		st.site.exports = nil
		for line := range strings.Lines(st.commands) {
			st.site.exports = append(st.site.exports, own.Replace(strings.TrimPrefix(strings.TrimSpace(line), "export ")))
		}
	}
}

// podOf returns a server, and the Sentinel on its machine if there is one.
func (s *site) podOf(server *machine) []*machine {
	return s.groupedWhere(func(m *machine) bool { return m == server || (m.isSentinel && m.host == server.host) })
}

// restartMachine follows the manual procedure to restart a group's server and its Sentinel.
func (s *site) restartMachine(server *machine) {
	s.follow(restartGroup,
		remember(server),
		typed,
		func(*step) {
			pod := s.podOf(server)
			shutDown(pod...)
			s.wantNotReady(server, "refused")
			other := without(s.servers(), pod)[0]
			s.wantNotReady(other, "in sync (1 of 2)")
			s.wantOnlyBrokenCanStop(restartGroup, server, other)
			boot(server)
			s.exits(0, "until redlock status --ready "+other.addr()+" | grep -q Sentinel; do sleep 0.2; done")
			s.wantOutput(s.exits(0, "redlock doctor"), "the Sentinel ")
			boot(without(pod, s.servers())...)
		},
		typed,
	)
	for _, m := range s.sentinels() {
		if peers := m.must("SENTINEL", "SENTINELS", "main"); strings.Contains(peers, "disconnected") {
			s.t.Errorf("the group is ready, but the Sentinel at %s has not reconnected: %s", m.addr(), peers)
		}
	}
	s.exits(0, "redlock status --ready "+s.sentinels()[0].addr())
}

// failOverAlone follows the procedure that replaces a group's master without redlock failover. stop and start are
// its first and last steps.
func (s *site) failOverAlone(old *machine, stop, start func()) {
	onSentinel := []string{"SENTINEL-HOST -p 26379", s.sentinels()[0].cli()}
	var successor string // its host and port
	s.follow(failOverAlone,
		func(*step) { stop() },
		func(st *step) {
			inSync := regexp.MustCompile(st.says("state=online") + `,.*,lag=[01]\b`)
			s.await("the replicas", func() error {
				if info := st.run("OLD-MASTER", old.cli()); len(inSync.FindAllString(info, -1)) < len(s.servers())-1 {
					return errors.New(info)
				}
				return nil
			})
		},
		func(st *step) { s.wantOutput(st.run(onSentinel...), "OK") },
		func(st *step) {
			s.await("another master", func() error {
				successor = strings.Join(strings.Fields(st.run(onSentinel...)), " ")
				if successor == fmt.Sprint(old.host, " ", old.port) {
					return errors.New("the Sentinel still names " + successor)
				}
				return nil
			})
		},
		func(st *step) {
			shutDown(old)
			old.editConf(`$`, "\n"+strings.Replace(st.says("replicaof NEW-MASTER PORT"), "NEW-MASTER PORT", successor, 1)+"\n")
			boot(old)
		},
		func(*step) {
			if err := old.do("SET", appKey, "lost").Err(); err == nil {
				s.t.Error("the old master still accepts writes")
			}
			start()
			s.await("doctor to pass", func() error { return s.succeeds("redlock doctor") })
		},
	)
}

// restartServer follows the manual procedure to restart a cluster server.
func (s *site) restartServer(server *machine) {
	wasMaster := slices.Contains(s.masters(), server)
	s.follow(restartCluster,
		remember(server),
		typed,
		func(*step) {
			shutDown(server)
			s.wantNotReady(server, "refused")
			other := without(s.servers(), s.podOf(server))[0]
			s.wantNotReady(other, "not ready")
			s.wantOnlyBrokenCanStop(restartCluster, server, other)
			boot(server)
		},
		typed,
		func(st *step) {
			if st.typed = true; wasMaster {
				st.run()
			}
		},
	)
}

func (s *site) wantNotReady(server *machine, why string) {
	s.t.Helper()
	s.wantOutput(s.exits(1, "redlock status --ready "+server.addr()), why)
}

// wantOnlyBrokenCanStop checks that the step before a restart allows a broken server to stop, but not a
// healthy one in the meantime.
func (s *site) wantOnlyBrokenCanStop(procedure string, broken, healthy *machine) {
	s.t.Helper()
	s.wantOutput(s.exits(0, s.commandsOf(procedure, 1)+s.commandsOf(procedure, 2), broken.as()...), "can be stopped now")
	s.wantOutput(s.exits(1, "redlock status --can-stop "+healthy.addr()), "must keep running")
}

// commandsOf returns the commands of a procedure's step. Steps are numbered from 1.
func (s *site) commandsOf(procedure string, number int) string {
	return strings.Join(blocks(numbered.FindAllString(procedures(s.t)[procedure], -1)[number-1], "sh"), "")
}

// giveBack promotes the given cluster servers back to masters.
func (s *site) giveBack(masters []*machine) {
	for _, server := range without(masters, s.masters()) {
		s.exits(0, s.commandsOf(restartCluster, 1)+s.commandsOf(restartCluster, 5), server.as()...)
	}
}

// stopHook returns the manual's stop hook for a Sentinel group or a cluster.
func (s *site) stopHook(procedure string) string {
	script := read(s.t, "../examples/kubernetes/before-stop")
	script = strings.NewReplacer("/proc/1/fd/1", "/dev/stdout", "$HOSTNAME.SERVICE", "10.0.0.1").Replace(script)
	if procedure == restartCluster {
		address := regexp.MustCompile(`REDLOCK_ADDRS=.*`)
		script, _, _ = strings.Cut(address.ReplaceAllLiteralString(script, address.FindString(s.commandsOf(procedure, 1))), "until ")
		script += strings.ReplaceAll(s.commandsOf(procedure, 2), "sleep 1", "pause")
	}
	return script
}

// rollOut imitates a Kubernetes rollout of the manual's StatefulSet. From the last pod to the first, it
// runs all containers' hooks concurrently, stops each container after its own hook, restarts the pod,
// and waits only for its readiness probe.
func (s *site) rollOut(procedure string, servers []*machine) {
	s.follow(restartPods,
		func(st *step) { st.says("/etc/redlock/before-stop") },
		func(st *step) {
			st.typed = true
			found := regexp.MustCompile(`command: \[sh, (?:-c, '(.*)'|/etc/redlock/before-stop)\]`).FindAllStringSubmatch(st.commands, -1)
			if len(found) != 3 || found[1][1] != "" {
				s.t.Fatalf("want a probe and the hook of the server, and the hook of the Sentinel, in\n%s", st.commands)
			}
			for _, server := range slices.Backward(servers) {
				s.replacePod(server, s.stopHook(procedure), found[0][1], found[2][1])
			}
		},
		func(*step) { s.exits(0, s.commandsOf(procedure, 1)+s.commandsOf(procedure, 4), servers[0].as()...) },
	)
}

// scaleToZero stops the pods permanently, from the last to the first, each after its stop hook. Only
// the first of them can stop without waiting for the hook's limit.
func (s *site) scaleToZero(procedure string, pairs ...string) {
	for i, server := range slices.Backward(s.servers()) {
		limit := "LIMIT=1"
		if i == len(s.servers())-1 {
			limit = "LIMIT=45" // A busy machine must not make a server seem missing.
		}
		output := s.exits(0, s.stopHook(procedure), slices.Concat(server.as(), pairs, []string{"LIMIT=45", limit})...)
		if gaveUp := strings.Contains(output, "stopping anyway"); gaveUp != (i < len(s.servers())-1) {
			s.t.Errorf("the hook of %s printed\n%s", server.name, output)
		}
		shutDown(s.podOf(server)...)
	}
}

// The stop hook for independent masters lets one node stop at once, and the others after its limit.
func TestStopHookOfIndependentMasters(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setUp(3)
	hook := regexp.MustCompile(`export REDLOCK_ADDRS=\S*|export REDLOCK_REPLICAS=2|.*fail_over.*`).ReplaceAllString(s.stopHook(restartGroup), "")
	for i, n := range s.nodes {
		output := s.exits(0, hook, append(n.as(), "LIMIT=45", "LIMIT=1")...)
		if gaveUp := strings.Contains(output, "stopping anyway"); gaveUp != (i > 0) {
			t.Errorf("the hook of node %d printed\n%s", i+1, output)
		}
		shutDown(n)
	}
}

// If another pod stays missing, the master's stop hook hands over to the remaining replica before it gives up.
// The script that an operator runs just gives up.
func TestStopHookFailsOverBeforeGivingUp(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	s.setUpSentinel()
	s.becomeAdmin()
	master := s.masters()[0]
	replicas := without(s.servers(), s.masters())
	shutDown(s.podOf(replicas[0])...)
	script := s.commandsOf(restartGroup, 1) + s.commandsOf(restartGroup, 2)
	s.wantOutput(s.exits(1, script, append(master.as(), "+ 600", "+ 0")...), "still not ready")
	output := s.exits(0, s.stopHook(restartGroup), append(master.as(), "LIMIT=45", "LIMIT=1")...)
	s.wantOutput(output, "stopping anyway")
	if err := replicas[1].shows("role:master", "INFO", "replication"); err != nil {
		t.Errorf("%v\n%s", err, output)
	}
}

// The manual's script and its stop hook do not wait forever for a setting that only an operator can change.
func TestRestartStopsIfMisconfigured(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	for cause, harm := range map[string][]any{
		"replica-priority 0":        {"CONFIG", "SET", "replica-priority", 0},
		"lacks &__sentinel__:hello": {"ACL", "SETUSER", "sentinel", "resetchannels"},
	} {
		t.Run(cause, func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			s.setUpSentinel()
			s.becomeAdmin()
			master, replica := s.masters()[0], without(s.servers(), s.masters())[0]
			for _, server := range s.servers() {
				server.must(harm...)
			}
			s.exits(0, s.commandsOf(restartGroup, 1)+"until redlock status --can-stop "+master.addr()+" --json | grep -q misconfigured; do sleep 0.2; done")
			for _, server := range []*machine{replica, master} {
				s.wantOutput(s.exits(1, s.commandsOf(restartGroup, 1)+s.commandsOf(restartGroup, 2), server.as()...), cause)
				output := s.exits(0, s.stopHook(restartGroup), append(server.as(), "LIMIT=45", "LIMIT=1")...)
				s.wantOutput(output, cause)
				s.wantOutput(output, "stopping anyway")
			}
		})
	}
}

// The manual's loops stop if the Sentinels reject one of their peers, which can be fixed without a restart.
func TestRestartStopsIfSentinelIsRejected(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	s := newSite(t)
	s.setUpSentinel()
	s.becomeAdmin()
	sentinel, replica, settings := s.sentinels()[0], without(s.servers(), s.masters())[0], s.commandsOf(restartGroup, 1)
	sentinel.must("SENTINEL", "CONFIG", "SET", "sentinel-pass", "wrong")
	shutDown(sentinel)
	boot(sentinel)
	s.exits(0, settings+"until redlock status --ready "+replica.addr()+" --json | grep -q misconfigured; do sleep 0.2; done")
	for _, loop := range []int{2, 4} {
		s.wantOutput(s.exits(1, settings+s.commandsOf(restartGroup, loop), replica.as()...), "SENTINEL CONFIG SET")
	}
	sentinel.must("SENTINEL", "CONFIG", "SET", "sentinel-pass", "ADMIN-PASSWORD")
	s.exits(0, settings+"until redlock status --ready "+replica.addr()+"; do sleep 0.2; done")
}

// A master lists a hung replica for a minute. The cluster's stop hook hands over to the other one.
func TestClusterStopHookSkipsHungReplica(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setUpCluster(2)
	s.becomeAdmin()
	master := s.masters()[0]
	replicas := master.must("INFO", "replication")
	hung := s.groupedWhere(func(m *machine) bool {
		return strings.Contains(replicas, fmt.Sprintf("slave0:ip=%s,port=%d,", m.host, m.port))
	})[0]
	if err := hung.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer crash(hung)
	s.exits(0, "until redlock status --can-stop "+master.addr()+" --json | grep -q missing; do sleep 0.2; done")
	output := s.exits(0, s.stopHook(restartCluster), append(master.as(), "LIMIT=45", "LIMIT=1")...)
	if err := master.shows("role:slave", "INFO", "replication"); err != nil {
		t.Errorf("%v\n%s", err, output)
	}
}

// wantOneFailedAttempt checks that the manual's script and its stop hook both stop after a failover that
// Sentinel cannot complete. Without +client|setname, the checks cannot recognize Sentinel's connections.
func (s *site) wantOneFailedAttempt() {
	master := s.masters()[0]
	for _, server := range s.servers() {
		server.must("ACL", "SETUSER", "sentinel", "-client")
		server.must("CLIENT", "KILL", "USER", "sentinel")
	}
	output := s.exits(1, s.commandsOf(restartGroup, 1)+s.commandsOf(restartGroup, 2), master.as()...)
	s.wantOutput(output, master.addr()+" is the master again and is granting locks")
	if demotions := strings.Count(output, "writes are paused"); demotions != 1 {
		s.t.Errorf("got %d demotions, want 1:\n%s", demotions, output)
	}

	for _, server := range s.servers() {
		server.must("ACL", "SETUSER", "sentinel", "+client|setname")
		server.must("CLIENT", "KILL", "USER", "sentinel")
	}
	s.exits(0, s.commandsOf(restartGroup, 1)+"until redlock status --can-stop "+master.addr()+" --json | grep -q misconfigured; do sleep 0.2; done")
	for _, loop := range []int{2, 4} {
		s.wantOutput(s.exits(1, s.commandsOf(restartGroup, 1)+s.commandsOf(restartGroup, loop), master.as()...), "Sentinel cannot promote")
	}
	s.wantOutput(s.exits(0, s.stopHook(restartGroup), append(master.as(), "LIMIT=45", "LIMIT=1")...), "nothing was changed: Sentinel cannot promote")
}

// The cluster procedure and its stop hook stop after one failover that does not complete. PING stands in
// for a CLUSTER FAILOVER that the replica accepts and the cluster then abandons.
func TestFailedClusterFailoverIsNotRepeated(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.setUpCluster(2)
	s.becomeAdmin()
	master, replica := s.masters()[0], without(s.servers(), s.masters())[0]
	for _, c := range []struct {
		script string
		server *machine
	}{
		{s.commandsOf(restartCluster, 1) + s.commandsOf(restartCluster, 2), master},
		{s.commandsOf(restartCluster, 1) + s.commandsOf(restartCluster, 5), replica},
		{s.stopHook(restartCluster), master},
	} {
		output := s.exits(1, c.script, append(c.server.as(), "CLUSTER FAILOVER", "PING", "sleep 6", "sleep 0")...)
		s.wantOutput(output, "the failover failed")
		if attempts := strings.Count(output, "PONG"); attempts != 1 {
			t.Errorf("got %d attempts, want 1:\n%s", attempts, output)
		}
	}
}

func (s *site) replacePod(server *machine, hook, probe, sentinelHook string) {
	s.logf("the pod of %s is replaced", server.name)
	inPod := []string{"redis-cli", "redis-cli -h " + server.cli()}
	pod := s.podOf(server)
	var sidecars sync.WaitGroup
	defer sidecars.Wait()
	ctx, cancel := context.WithTimeout(s.t.Context(), 2*patience)
	defer cancel()
	for _, sentinel := range without(pod, s.servers()) {
		cmd := s.shell(ctx, sentinelHook, inPod...)
		sidecars.Go(func() {
			_ = cmd.Run() // Kubernetes stops the container even if its hook fails.
			shutDown(sentinel)
		})
	}
	s.exits(0, hook, server.as()...)
	shutDown(server)
	sidecars.Wait()
	boot(pod...)
	s.exits(0, "until "+probe+"; do sleep 0.1; done", inPod...)
}

// service receives 20 requests per second, each of which locks a distinct key. It also holds long-lived
// leases, and writes other data.
type service struct {
	site    *site
	leases  []*redlock.Lease
	stop    func() // blocks until all of its goroutines have exited
	timeout time.Duration

	mu       sync.Mutex // guards the fields below, which are reset by each report
	requests int
	failures []error
	last     time.Time     // when a request last acquired its lock
	gap      time.Duration // the longest interval between two acquisitions
}

const requestInterval = 50 * time.Millisecond

func (s *site) startService() *service {
	// The timeout is too short to outlast a restart wait, but long enough for a planned failover.
	v := &service{site: s, leases: s.holdLeases(), last: time.Now(), timeout: (s.maxTTL + clock.Drift(s.maxTTL)) / 2}
	if *fullRestart {
		v.timeout = 3 * time.Second
	}
	cfg := s.config
	cfg.NodeTimeout = 0
	locker, other := dial(s.t, s.urls(), cfg), s.otherProgram()
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for n := 0; timing.Sleep(ctx, requestInterval); n++ {
			running.Go(func() { v.serve(locker, fmt.Sprint("orders/request-", n)) })
		}
	})
	running.Go(func() {
		for n := 0; timing.Sleep(ctx, 5*time.Millisecond); n++ {
			other.Incr(ctx, strconv.Itoa(n%100))
		}
	})
	v.stop = func() {
		cancel()
		running.Wait()
		for _, lease := range v.leases {
			_ = lease.Unlock(context.Background()) // report has already checked whether it was lost
		}
		_ = other.Close()
	}
	return v
}

// otherProgram returns a go-redis client for the site's group or cluster.
func (s *site) otherProgram() redis.UniversalClient {
	options := &redis.UniversalOptions{Username: "admin", Password: "ADMIN-PASSWORD", Addrs: strings.Split(addresses(s.servers()), ",")}
	if sentinels := s.sentinels(); len(sentinels) > 0 {
		options.Addrs, options.MasterName = strings.Split(addresses(sentinels), ","), "main"
		options.SentinelUsername, options.SentinelPassword = options.Username, options.Password
	}
	if s.signer != nil {
		options.TLSConfig = s.clientTLS()
	}
	return redis.NewUniversalClient(options)
}

// serve handles one request.
func (v *service) serve(locker *redlock.Locker, key string) {
	ctx, cancel := context.WithTimeout(context.Background(), v.timeout)
	defer cancel()
	lease, err := locker.Lock(ctx, key)
	if err == nil {
		v.mu.Lock()
		v.gap, v.last = max(v.gap, time.Since(v.last)), time.Now()
		v.mu.Unlock()
		// Unlock waits for as long as its lease is valid, so no other error is acceptable.
		if err = lease.Unlock(context.Background()); err != nil && !errors.Is(err, redlock.ErrLost) {
			v.site.t.Errorf("%v: %v", v.site.now(), err)
		}
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	v.requests++
	if err != nil {
		v.failures = append(v.failures, err)
	}
}

// report logs what has happened since the last report, and fails the test unless everything succeeded.
func (v *service) report(how string) {
	v.site.t.Helper()
	v.mu.Lock()
	defer v.mu.Unlock()
	lost := 0
	for _, lease := range v.leases {
		if lease.Left() <= 0 {
			lost++
		}
	}
	v.site.logf("restart %s, with a MaxTTL of %v: at most %.2f s without a new lock; %d of %d requests failed; %d of %d leases were lost",
		how, v.site.maxTTL, max(v.gap, time.Since(v.last)).Seconds(), len(v.failures), v.requests, lost, len(v.leases))
	if len(v.failures) > 0 {
		v.site.logf("the first failure: %v", v.failures[0])
	}
	if v.requests == 0 || len(v.failures) > 0 || lost > 0 {
		v.site.t.Errorf("the restart %s disturbed the service", how)
	}
	v.requests, v.failures, v.gap = 0, nil, 0
}
