package main

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows one-redis.md, starting from a server with Redis's default settings.

const (
	startWithOne = "Start with one Redis"
	// oneRedisMaxWait is the MaxWait that the page recommends.
	oneRedisMaxWait = 10 * time.Second
)

// After the steps of one-redis.md, no request fails: neither at the first start, nor when the server
// is restarted or killed under load.
func TestOneRedis(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*site){
		"new server":               prepareNewServer,
		"in use by another lock":   prepareServerInUse,
		"service already deployed": prepareAfterFirstErrors,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newOneRedis(t)
			prepare(s)
			s.restartUnderLoad()
		})
	}
}

// With the page's advice for a server whose settings cannot be changed, the first request succeeds at once,
// and a request after a restart waits without failing.
func TestOneRedisThatIsNotDurable(t *testing.T) {
	t.Parallel()
	s := newOneRedis(t)
	_, advice, _ := strings.Cut(read(t, oneRedisPage), "\n## If you cannot change the settings\n")
	for _, words := range []string{"omit `--durable`", "`REDLOCK_MAX_TTL=10s`", "`MaxWait` of 20 s"} {
		s.wantOutput(advice, words)
	}

	s.setMaxTTL(10 * time.Second)
	s.follow(startWithOne,
		skipped,
		typed,
		func(st *step) { s.wantOutput(st.run(" --durable", ""), "problems: 0") },
		skipped, // oneRedisLocker performs this step
	)
	locker := s.oneRedisLocker(slog.New(slog.DiscardHandler)).WithMaxWait(20 * time.Second)
	lease, err := locker.TryLock(t.Context(), "orders/42")
	if err != nil {
		t.Fatalf("TryLock after the steps = %v, want a lease", err)
	}
	unlock(t, lease)

	crash(s.nodes...)
	boot(s.nodes...)
	_, err = locker.TryLock(t.Context(), "orders/42")
	wantErr(t, err, redlock.ErrNoQuorum, "restarted")
	if lease, err = locker.Lock(t.Context(), "orders/42"); err != nil {
		t.Fatalf("Lock after a restart = %v, want a lease", err)
	}
	unlock(t, lease)
}

// newOneRedis returns a site with one running server that has Redis's default settings.
func newOneRedis(t *testing.T) *site {
	t.Helper()
	s := newSite(t)
	s.conf = "user admin on >ADMIN-PASSWORD ~* &* +@all\n" // only for the test's own commands
	s.exports = []string{"REDLOCK_USER=", "REDLOCK_PASSWORD_FILE="}
	s.nodes = s.machines[:1]
	startEmpty(s.nodes...)
	return s
}

// prepareOne follows the page's steps, with init in place of redlock init. It returns that step's output.
func (s *site) prepareOne(init string) (output string) {
	s.t.Helper()
	server := s.nodes[0]
	s.follow(startWithOne,
		func(st *step) {
			if strings.Contains(s.conf, "user default off") {
				st.run("redis-cli", "REDISCLI_AUTH=ADMIN-PASSWORD redis-cli --user admin")
			} else {
				st.run()
			}
			for _, line := range []string{"appendonly yes", "appendfsync always", "maxmemory-policy noeviction"} {
				s.conf += st.says(line) + "\n"
			}
			s.await("the append-only file", func() error {
				return server.shows(`aof_rewrite_in_progress:0\s+aof_rewrite_scheduled:0`, "INFO", "persistence")
			})
		},
		typed, // The site's shell already has the same address.
		func(st *step) {
			output = st.run("redlock init", init)
			s.wantOutput(output, "problems: 0")
			if strings.Contains(s.conf, "user locks") {
				server.must("ACL", "SETUSER", "locks", st.says("+config|get"))
				s.edit(" +info\n", " +info +config|get\n")
			}
		},
		func(st *step) {
			s.wantOutput(st.commands, fmt.Sprintf("redlock.NewUniversal(client, redlock.Config{MaxWait: %v * time.Second})", oneRedisMaxWait.Seconds()))
			st.typed = true // oneRedisLocker performs this step
		},
	)
	return output
}

func prepareNewServer(s *site) {
	s.prepareOne("redlock init --new")
}

// The server has data, and a lock in redsync's format. Both outlive the steps and a restart.
func prepareServerInUse(s *site) {
	s.setMaxTTL(oneRedisMaxWait) // The shortest restart wait that would still fail a request.
	server := s.nodes[0]
	server.must("SET", "data", "1")
	server.must("SET", "orders/theirs", "owner", "NX", "PX", time.Hour.Milliseconds())
	s.wantOutput(s.prepareOne("redlock init"), "locks that the nodes may have lost")
	crash(server)
	boot(server)
	if got := server.must("EXISTS", "data", "orders/theirs"); got != "2" {
		s.t.Errorf("%s of 2 keys survived the restart", got)
	}
}

// The service starts first. Its error and its log both say to wait, and the steps still work.
func prepareAfterFirstErrors(s *site) {
	s.setMaxTTL(oneRedisMaxWait)
	log, err := os.Create(s.path("service.log"))
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { log.Close() })
	locker := s.oneRedisLocker(slog.New(slog.NewTextHandler(log, nil)))
	ctx, cancel := context.WithTimeout(s.t.Context(), oneRedisMaxWait/2)
	defer cancel()
	_, err = locker.Lock(ctx, "orders/42")
	s.wantOutput(fmt.Sprint(err), "no quorum ("+s.nodes[0].addr()+": new")
	s.wantOutput(fmt.Sprint(err), "ends by itself")
	s.wantOutput(read(s.t, log.Name()), "ends by itself")
	s.prepareOne("redlock init")
}

// oneRedisLocker creates a locker as the page's last step does.
func (s *site) oneRedisLocker(logger *slog.Logger) *redlock.Locker {
	client := redis.NewClient(&redis.Options{Addr: s.nodes[0].addr()})
	s.t.Cleanup(func() { client.Close() })
	locker, err := redlock.NewUniversal(client, redlock.Config{MaxWait: oneRedisMaxWait, MaxTTL: s.config.MaxTTL, Logger: logger})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { locker.Close() })
	return locker
}

// restartUnderLoad stops the server with SIGTERM and then with SIGKILL, for a second each time.
// Meanwhile, two processes compete for four keys, and a third holds a lease throughout.
func (s *site) restartUnderLoad() {
	ctx, stop := context.WithCancel(s.t.Context())
	var callers sync.WaitGroup
	defer callers.Wait()
	defer stop()

	quiet := slog.New(slog.DiscardHandler)
	var holders [4]atomic.Int32
	var served atomic.Int64
	for range 2 {
		locker := s.oneRedisLocker(quiet)
		for key := range holders {
			callers.Go(func() {
				for timing.Sleep(ctx, 10*time.Millisecond) {
					err := locker.Do(context.WithoutCancel(ctx), fmt.Sprint("orders/", key), func(context.Context, *redlock.Lease) error {
						defer holders[key].Add(-1)
						if holders[key].Add(1) > 1 {
							s.t.Errorf("orders/%d has two holders", key)
						}
						time.Sleep(10 * time.Millisecond)
						return nil
					})
					if err != nil {
						s.t.Errorf("a request failed: %v", err)
					}
					served.Add(1)
				}
			})
		}
	}
	serveMore := func() {
		target := served.Load() + 100
		s.await("more requests", func() error {
			if served.Load() < target && !s.t.Failed() {
				return fmt.Errorf("served %d of %d", served.Load(), target)
			}
			return nil
		})
	}

	serveMore()
	lease := lock(s.t, s.oneRedisLocker(quiet), "orders/held")
	for _, stopServer := range []func(...*machine){shutDown, crash} {
		stopServer(s.nodes...)
		time.Sleep(time.Second)
		boot(s.nodes...)
		serveMore()
	}
	s.wantHeld([]*redlock.Lease{lease})
	s.logf("served %d requests", served.Load())
}
