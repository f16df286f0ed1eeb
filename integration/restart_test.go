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
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file types the procedures of operations.md that restart all servers of a Sentinel group and of
// a cluster. The tests of deploy_test.go run them on the servers that they have set up.

var fullRestart = flag.Bool("full-restart", false,
	"TestDeploy…: have the default MaxTTL, and restart all servers twice: by hand, and as a StatefulSet does")

const (
	restartGroup   = "Restart a Sentinel group"
	restartCluster = "Restart a cluster"
	restartPods    = "Restart by a StatefulSet"
)

// restartAll restarts every server and Sentinel, while a service locks and another program writes. No
// request may fail, and no lease may be lost. Unless the flag says otherwise, the first zone is
// restarted by hand, and the others as a StatefulSet does it.
func (s *site) restartAll(procedure string, byHand func(server *machine)) {
	s.t.Helper()
	first, pods := s.servers(), s.servers()
	if *fullRestart {
		masters := s.masters()
		first = append(without(first, masters), masters...) // as the manual says
	} else {
		first, pods = without(s.zone(1), s.sentinels()), without(pods, s.zone(1))
	}
	// On a machine that is too busy, redlock failover cannot prove anything within its pause.
	prove(s.t, func() bool {
		service := s.startService()
		defer service.stop()
		masters := s.masters()
		for _, server := range first {
			byHand(server)
		}
		passed := service.report("by hand")
		s.rollOut(procedure, pods)
		if procedure == restartCluster {
			s.giveBack(masters)
		}
		return service.report("by a StatefulSet") && passed
	})
}

// as returns the pairs of texts that make the manual's first server this one.
func (m *machine) as() []string {
	return []string{"SERVER=10.0.0.1 PORT=6379", fmt.Sprintf("SERVER=%s PORT=%d", m.host, m.port)}
}

// remember is the action for a step that sets variables, which the shell of the later steps has too.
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

// restartMachine restarts a server of a group and its Sentinel, by hand.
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
	s.exits(0, "redlock status --ready "+s.sentinels()[0].addr())
}

// restartServer restarts a server of a cluster, by hand.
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

// wantOnlyBrokenCanStop checks that the step before a restart lets a broken server go, and that a
// healthy one has to keep running in the meantime.
func (s *site) wantOnlyBrokenCanStop(procedure string, broken, healthy *machine) {
	s.t.Helper()
	s.wantOutput(s.exits(0, s.commandsOf(procedure, 1)+s.commandsOf(procedure, 2), broken.as()...), "can be stopped now")
	s.wantOutput(s.exits(1, "redlock status --can-stop "+healthy.addr()), "must keep running")
}

// commandsOf returns the commands of a step of a procedure, counted from 1.
func (s *site) commandsOf(procedure string, number int) string {
	return strings.Join(blocks(numbered.FindAllString(procedures(s.t)[procedure], -1)[number-1], "sh"), "")
}

// giveBack makes servers of a cluster masters again.
func (s *site) giveBack(masters []*machine) {
	for _, server := range without(masters, s.masters()) {
		s.exits(0, s.commandsOf(restartCluster, 1)+s.commandsOf(restartCluster, 5), server.as()...)
	}
}

// rollOut does what Kubernetes does with the manual's StatefulSet: from the last pod to the first, it
// runs the hooks of all containers at once, stops each container after its own hook, starts the pod
// again, and waits for nothing but its readiness probe.
func (s *site) rollOut(procedure string, servers []*machine) {
	var script string
	s.follow(restartPods,
		func(st *step) {
			st.says("/etc/redlock/before-stop")
			st.typed = true
			script = strings.NewReplacer("/proc/1/fd/1", "/dev/stdout", "$HOSTNAME.SERVICE", "10.0.0.1").Replace(st.commands)
			if procedure == restartCluster {
				script = s.commandsOf(procedure, 1) + s.commandsOf(procedure, 2)
			}
		},
		func(st *step) {
			st.typed = true
			found := regexp.MustCompile(`command: \[sh, (?:-c, '(.*)'|/etc/redlock/before-stop)\]`).FindAllStringSubmatch(st.commands, -1)
			if len(found) != 3 || found[1][1] != "" {
				s.t.Fatalf("want a probe and the hook of the server, and the hook of the Sentinel, in\n%s", st.commands)
			}
			for _, server := range slices.Backward(servers) {
				s.replacePod(server, script, found[0][1], found[2][1])
			}
		},
		func(*step) { s.exits(0, s.commandsOf(procedure, 1)+s.commandsOf(procedure, 4), servers[0].as()...) },
	)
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
			_ = cmd.Run() // Kubernetes stops the container however its hook ends.
			shutDown(sentinel)
		})
	}
	s.exits(0, hook, server.as()...)
	shutDown(server)
	sidecars.Wait()
	boot(pod...)
	s.exits(0, "until "+probe+"; do sleep 0.1; done", inPod...)
}

// service is a service that gets 20 requests a second, each of which locks a key of its own. It also
// holds long leases, and writes other data.
type service struct {
	site    *site
	leases  []*redlock.Lease
	stop    func() // returns when all of its goroutines have ended
	timeout time.Duration

	mu       sync.Mutex // guards the fields below, which count since the last report
	requests int
	failures []error
	last     time.Time     // when a request last got its lock
	gap      time.Duration // the longest time between two of these
}

const requestInterval = 50 * time.Millisecond

func (s *site) startService() *service {
	// A request that meets a restart wait fails, and one that meets a planned failover does not.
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
		for n := 0; testbed.Sleep(ctx, requestInterval) == nil; n++ {
			running.Go(func() { v.serve(locker, fmt.Sprint("orders/request-", n)) })
		}
	})
	running.Go(func() {
		for n := 0; testbed.Sleep(ctx, 5*time.Millisecond) == nil; n++ {
			other.Incr(ctx, strconv.Itoa(n%100))
		}
	})
	v.stop = func() {
		cancel()
		running.Wait()
		for _, lease := range v.leases {
			_ = lease.Unlock(context.Background()) // report has said whether it was lost
		}
		_ = other.Close()
	}
	return v
}

// otherProgram returns a client of go-redis for the site's group or cluster.
func (s *site) otherProgram() redis.UniversalClient {
	options := &redis.UniversalOptions{Username: "admin", Password: "ADMIN-PASSWORD", Addrs: strings.Split(addresses(s.servers()), ",")}
	if sentinels := s.sentinels(); len(sentinels) > 0 {
		options.Addrs, options.MasterName = strings.Split(addresses(sentinels), ","), "main"
		options.SentinelUsername, options.SentinelPassword = options.Username, options.Password
	}
	return redis.NewUniversalClient(options)
}

// serve is one request.
func (v *service) serve(locker *redlock.Locker, key string) {
	ctx, cancel := context.WithTimeout(context.Background(), v.timeout)
	defer cancel()
	lease, err := locker.Lock(ctx, key)
	if err == nil {
		v.mu.Lock()
		v.gap, v.last = max(v.gap, time.Since(v.last)), time.Now()
		v.mu.Unlock()
		// A second try of the test must not hide this: an Unlock waits for as long as its lease lasts.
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

// report prints what has happened since the last report, and returns whether nothing has failed.
func (v *service) report(how string) bool {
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
	passed := v.requests > 0 && len(v.failures) == 0 && lost == 0
	v.requests, v.failures, v.gap = 0, nil, 0
	return passed
}
