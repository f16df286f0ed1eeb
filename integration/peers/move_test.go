package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// These tests follow the steps of movePage, which links to deployPage for one of them.
const (
	movePage   = "../../docs/migrating.md"
	deployPage = "../../docs/deploy.md"
)

// serviceExpiry is the expiry of the migrating service's locks. It is far longer than MaxTTL.
const serviceExpiry = 15 * time.Minute

var moveMaxTTL = flag.Duration("move-max-ttl", 11*time.Second, "MaxTTL of the nodes until the last step of a migration; the library's default is 30s")

// These two functions also appear on that page.

func withBothLocks(
	ctx context.Context, rs *redsync.Redsync, locker *redlock.Locker, oldKey, key string, d time.Duration, work func(context.Context) error,
) error {
	mutex := rs.NewMutex(oldKey, redsync.WithExpiry(d))
	if err := mutex.LockContext(ctx); err != nil {
		return err
	}
	defer mutex.UnlockContext(context.WithoutCancel(ctx))

	return withLock(ctx, locker, key, d, func(ctx context.Context) error {
		// Waiting for the new lock has used up some of the old one's expiry.
		if ok, err := mutex.ExtendContext(ctx); !ok {
			return errors.Join(redsync.ErrExtendFailed, err)
		}
		return work(ctx)
	})
}

func withLock(ctx context.Context, locker *redlock.Locker, key string, d time.Duration, work func(context.Context) error) error {
	lease, err := locker.WithExpiry(d).Lock(ctx, key)
	if err != nil {
		return err
	}

	if lease.Fence() != 0 { // In Fenced mode, an outage can free the key before its expiry.
		return lease.Do(ctx, func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
	}
	defer lease.Unlock(ctx)
	return work(ctx)
}

// A service under load follows "Move straight to Fenced" from redsync, and then shortens its restart waits. No request
// fails, and no two requests hold the same key at once.
func TestMoveFromRedsync(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	for name, way := range map[string]struct {
		layout testbed.Layout
		rename string // suffix that the service appends to its keys
	}{
		"masters":                {testbed.Independent, ""},
		"masters, with new keys": {testbed.Independent, "/v2"},
		"sentinel":               {testbed.Sentinel, ""},
		"cluster":                {testbed.Cluster, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := startService(t, way.layout)
			s.prepareNodes()
			s.mode = redlock.Fenced
			if s.rename = way.rename; s.rename != "" || way.layout == testbed.Cluster {
				s.deploy(s.withBoth)
			}
			s.deploy(s.withThisLibrary)
			s.lowerMaxTTL()
			s.finish()
			if way.layout != testbed.Cluster {
				return
			}
			// This is why a cluster takes two deploys.
			err := s.withRedsync()(t.Context(), "orders/1", func(ctx context.Context) error {
				return s.withThisLibrary()(ctx, "orders/1", func(context.Context) error { return nil })
			})
			if err != nil {
				t.Errorf("the manual says that the libraries do not exclude each other on a cluster: got %v", err)
			}
		})
	}
}

// The rollout's code keeps the service's expiry, so a long stall neither cancels the work nor admits a
// second holder to either key.
func TestMoveKeepsTheExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 1)
		plain := redlock.Config{Mode: redlock.Plain}
		rs := redsync.New(goredis.NewPool(nodes.Clients()[0]))
		tryBothKeys := func(want error) {
			for _, key := range []string{"old", "new"} {
				if _, err := nodes.Locker(plain).TryLock(t.Context(), key); !errors.Is(err, want) {
					t.Errorf("a rival for the %s key: got %v, want %v", key, err, want)
				}
			}
		}

		err := withBothLocks(t.Context(), rs, nodes.Locker(plain), "old", "new", serviceExpiry, func(ctx context.Context) error {
			nodes.Hang()
			time.Sleep(time.Minute)
			nodes.Heal()
			time.Sleep(time.Minute)

			tryBothKeys(redlock.ErrHeld)
			return ctx.Err()
		})
		if err != nil {
			t.Error(err)
		}
		tryBothKeys(nil)
	})
}

// The rollout's code stops its work before a rival gets the key, even if the holder is cut off for longer than
// the TTL. In Plain mode, the work can continue until its expiry instead.
func TestMoveBesideARival(t *testing.T) {
	for mode, want := range map[redlock.Mode]error{redlock.Plain: nil, redlock.Fenced: redlock.ErrLost} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 3)
			cfg := redlock.Config{Mode: mode, MaxWait: time.Minute}
			locker, rival := nodes.Locker(cfg), nodes.Locker(cfg)
			rs := redsync.New(goredis.NewPool(nodes.Clients()[0]))

			err := withBothLocks(t.Context(), rs, locker, "old", "new", serviceExpiry, func(ctx context.Context) error {
				nodes.CutOff(locker)
				defer nodes.Heal()
				_ = withLock(t.Context(), rival, "new", serviceExpiry, func(context.Context) error {
					if ctx.Err() == nil {
						t.Errorf("%v: the rival got the key while the work was running", mode)
					}
					return nil
				})
				return context.Cause(ctx)
			})
			if !errors.Is(err, want) {
				t.Errorf("%v: got %v, want %v", mode, err, want)
			}
		})
	}
}

// However long the wait for the new lock, the work either has the old lock for a whole expiry or does not start.
func TestMoveAfterAWait(t *testing.T) {
	const expiry = 8 * time.Second
	for wait, want := range map[time.Duration]error{expiry / 2: nil, 2 * expiry: redsync.ErrExtendFailed} {
		synctest.Test(t, func(t *testing.T) {
			nodes := redlocktest.Start(t, 1)
			plain := redlock.Config{Mode: redlock.Plain}
			rs := redsync.New(goredis.NewPool(nodes.Clients()[0]))
			if _, err := nodes.Locker(plain).WithExpiry(wait).TryLock(t.Context(), "new"); err != nil {
				t.Fatal(err)
			}

			err := withBothLocks(t.Context(), rs, nodes.Locker(plain), "old", "new", expiry, func(ctx context.Context) error {
				time.Sleep(expiry - time.Second)
				if rs.NewMutex("old").TryLockContext(ctx) == nil {
					t.Errorf("after a wait of %v, an old client got the key while the work was running", wait)
				}
				return nil
			})
			if !errors.Is(err, want) {
				t.Errorf("after a wait of %v: got %v, want %v", wait, err, want)
			}
		})
	}
}

// By default, redsync waits much longer while Redis refuses connections than for a held key, as the manual says.
func TestRedsyncWaitsLongerInAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 1)
		options := nodes.Clients()[0].Options()
		client := redis.NewClient(&redis.Options{ // This client has go-redis's default retries.
			Addr:                     options.Addr,
			Dialer:                   options.Dialer,
			MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled}, // no DNS lookup
		})
		defer client.Close()
		rs := redsync.New(goredis.NewPool(client))
		wantToGiveUpAfter := func(want time.Duration) {
			began := time.Now()
			err := rs.NewMutex("k").Lock()
			if took := time.Since(began); err == nil || (took-want).Abs() > 2*time.Second { // Its delays are random.
				t.Errorf("got %v after %v, want an error after about %v", err, took, want)
			}
		}

		if err := rs.NewMutex("k", redsync.WithExpiry(time.Hour)).Lock(); err != nil {
			t.Fatal(err)
		}
		wantToGiveUpAfter(5 * time.Second)
		nodes.Disconnect()
		wantToGiveUpAfter(17 * time.Second)

		nodes.Heal()
		time.Sleep(time.Minute) // until go-redis has stopped redialing
	})
}

// The code on the redsync page matches the code that TestMoveFromRedsync runs.
func TestCodeOfTheMove(t *testing.T) {
	tested := readFile(t, "move_test.go")
	blocks := blocksUnder(t, movePage, "Roll it out", "go")
	for _, block := range blocks {
		if !strings.Contains(tested, block) {
			t.Errorf("no test has this code of %s:\n%s", movePage, block)
		}
	}
	if len(blocks) != 2 {
		t.Errorf("got %d blocks of Go, want one for each deploy", len(blocks))
	}
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// blocksUnder returns the code blocks in the given language from one section of a page.
func blocksUnder(t *testing.T, page, heading, language string) (blocks []string) {
	_, steps, _ := strings.Cut(readFile(t, page), "\n## "+heading+"\n")
	steps, _, _ = strings.Cut(steps, "\n## ")
	for _, match := range regexp.MustCompile("(?s)\n *```"+language+"\n(.*?)```").FindAllStringSubmatch(steps, -1) {
		blocks = append(blocks, match[1])
	}
	return blocks
}

// instance is one process of a service. It runs a request's work while holding the lock on a key.
type instance func(ctx context.Context, key string, work func(context.Context) error) error

// service has three instances. It receives 20 requests per second for three keys, so each key is held
// half the time.
type service struct {
	t         *testing.T
	route     testbed.Route // for this library
	own       []string      // the addresses, with the credentials that the service used before the migration
	rename    string        // suffix for each key that this library locks
	mode      redlock.Mode  // for instances deployed from now on
	instances [3]atomic.Pointer[instance]
	stop      func() // stops the load, and waits for requests in progress

	requests         int // valid after stop
	failed, overlaps atomic.Int32
	holders          [3]atomic.Int32 // by key
}

// startService starts a service that uses redsync, on servers that this library has never used.
func startService(t *testing.T, layout testbed.Layout) *service {
	if testing.Short() {
		t.Skip("waits for a restart wait")
	}
	spec := testbed.Spec{Kind: testbed.Process, Layout: layout}
	if layout == testbed.Independent {
		spec.Nodes, spec.Args = 3, []string{"--appendonly", "no"}
	}
	bed, err := testbed.Start(t.Context(), spec)
	if errors.Is(err, testbed.ErrMissing) && os.Getenv("CI") == "" {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = bed.Close() })

	s := &service{t: t, route: bed.Route(), own: bed.AdminAddrs()}
	for i := range s.instances {
		s.instances[i].Store(new(s.withRedsync()))
	}
	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	s.stop = func() { cancel(); running.Wait() }
	t.Cleanup(s.stop)
	running.Go(func() {
		for tick := time.Tick(50 * time.Millisecond); ctx.Err() == nil; <-tick {
			// Each pair of consecutive requests uses the same key on different instances.
			to, key := *s.instances[s.requests%len(s.instances)].Load(), s.requests/2%len(s.holders)
			s.requests++
			running.Go(func() { s.serve(to, key) })
		}
	})
	return s
}

// finish stops the load, and checks that no request failed or overlapped.
func (s *service) finish() {
	s.stop()
	s.t.Logf("%d requests: %d failed, %d overlapped", s.requests, s.failed.Load(), s.overlaps.Load())
	if s.failed.Load() != 0 || s.overlaps.Load() != 0 {
		s.t.Error("want no request that fails or overlaps")
	}
}

// serve handles one request.
func (s *service) serve(by instance, key int) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	err := by(ctx, fmt.Sprint("orders/", key), func(context.Context) error {
		if s.holders[key].Add(1) > 1 {
			s.overlaps.Add(1)
		}
		time.Sleep(75 * time.Millisecond)
		s.holders[key].Add(-1)
		return nil
	})
	if err != nil && s.failed.Add(1) == 1 {
		s.t.Log("the first request that failed:", err)
	}
}

var sharedCommand = sync.OnceValues(func() ([]byte, error) {
	build := exec.Command("go", "build", "-o", filepath.Join(scratch, "redlock"), "./cmd/redlock")
	build.Dir = "../.."
	return build.CombinedOutput()
})

// prepareNodes prepares the servers for Fenced mode.
func (s *service) prepareNodes() {
	s.run(blocksUnder(s.t, deployPage, "Servers that are already in use", "sh")[0])
}

// lowerMaxTTL runs the last step of the move to Fenced mode, and checks that it caps a longer TTL.
func (s *service) lowerMaxTTL() {
	s.run(blocksUnder(s.t, movePage, "Move from Plain to Fenced", "sh")[0])
	err := s.locker().WithTTL(redlock.DefaultMaxTTL).Do(s.t.Context(), "orders/long", func(_ context.Context, lease *redlock.Lease) error {
		if lease.TTL() != redlock.DefaultTTL {
			return fmt.Errorf("got the TTL %v, want %v", lease.TTL(), redlock.DefaultTTL)
		}
		return nil
	})
	if err != nil {
		s.t.Error(err)
	}
}

// run runs the manual's commands with the service's environment variables.
func (s *service) run(commands string) {
	if out, err := sharedCommand(); err != nil {
		s.t.Fatalf("%v\n%s", err, out)
	}
	shell := exec.CommandContext(s.t.Context(), "sh", "-ec", commands)
	shell.Env = append(os.Environ(), "PATH="+scratch+":"+os.Getenv("PATH"), "REDLOCK_ADDRS="+strings.Join(s.route.Addrs, ","),
		fmt.Sprint("REDLOCK_REPLICAS=", s.route.Replicas), fmt.Sprint("REDLOCK_MAX_TTL=", *moveMaxTTL))
	if out, err := shell.CombinedOutput(); err != nil {
		s.t.Fatalf("%v\n%s", err, out)
	}
}

// deploy replaces the instances one at a time, and waits for the old ones to finish their requests.
func (s *service) deploy(version func() instance) {
	for i := range s.instances {
		s.instances[i].Store(new(version()))
		time.Sleep(2 * time.Second)
	}
}

func (s *service) withRedsync() instance {
	rs := s.redsync()
	return func(ctx context.Context, key string, work func(context.Context) error) error {
		mutex := rs.NewMutex(key, redsync.WithExpiry(serviceExpiry))
		if err := mutex.LockContext(ctx); err != nil {
			return err
		}
		defer mutex.UnlockContext(context.WithoutCancel(ctx))
		return work(ctx)
	}
}

func (s *service) withBoth() instance {
	rs, locker := s.redsync(), s.locker()
	return func(ctx context.Context, key string, work func(context.Context) error) error {
		return withBothLocks(ctx, rs, locker, key, key+s.rename, serviceExpiry, work)
	}
}

func (s *service) withThisLibrary() instance {
	locker := s.locker()
	return func(ctx context.Context, key string, work func(context.Context) error) error {
		return locker.Do(ctx, key+s.rename, func(ctx context.Context, _ *redlock.Lease) error { return work(ctx) })
	}
}

func (s *service) locker() *redlock.Locker {
	locker, err := s.route.Dial(nil, redlock.Config{Mode: s.mode, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { _ = locker.Close() })
	return locker
}

// redsync returns redsync with the go-redis clients that its users would choose for these servers.
func (s *service) redsync() *redsync.Redsync {
	var pools []redsyncredis.Pool
	for _, addr := range s.own {
		options := &redis.UniversalOptions{Addrs: []string{addr}}
		if u, err := url.Parse(addr); err == nil && u.Scheme == "redis" {
			query := u.Query()
			password, _ := u.User.Password()
			options = &redis.UniversalOptions{
				Addrs: append(query["addr"], u.Host), Username: u.User.Username(), Password: password,
				MasterName: query.Get("master_name"), IsClusterMode: query.Has("cluster"),
				SentinelUsername: query.Get("sentinel_username"), SentinelPassword: query.Get("sentinel_password"),
			}
		}
		client := redis.NewUniversalClient(options)
		s.t.Cleanup(func() { _ = client.Close() })
		pools = append(pools, goredis.NewPool(client))
	}
	return redsync.New(pools...)
}
