package failover

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/inspect/sentinel"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file sets up the real servers for the tests, and the programs that use them.

func TestMain(m *testing.M) {
	logging.Disable()
	if value := os.Getenv(commandVariable); value != "" {
		runCommand(value)
		return
	}
	inherited.Reset()
	m.Run()
}

func startBed(t *testing.T, spec testbed.Spec) *testbed.Bed {
	t.Helper()
	bed, err := testbed.Start(t.Context(), spec)
	if errors.Is(err, testbed.ErrMissing) && os.Getenv("CI") == "" {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = bed.Close() })
	return bed
}

// world is a master, two replicas and three Sentinels with the manual's users, initialized as a node.
type world struct {
	*testing.T
	bed   *testbed.Bed
	cfg   redlock.Config
	group access.Group
	dead  map[*testbed.Server]bool
}

// newWorld starts the servers for a slow test. args are for redis-server.
func newWorld(t *testing.T, cfg redlock.Config, args ...string) *world {
	if !*everyStep && *failovers == 0 { // These flags ask for slow tests.
		testutil.Slow(t)
	}
	return requiredWorld(t, cfg, args...)
}

// requiredWorld is newWorld for the few tests that run on every change.
func requiredWorld(t *testing.T, cfg redlock.Config, args ...string) *world {
	testutil.Long(t)
	t.Parallel()
	w := &world{T: t, cfg: cfg, dead: map[*testbed.Server]bool{}}
	w.bed = startBed(t, testbed.Spec{Kind: testbed.Process, Layout: testbed.Sentinel, Args: args})
	w.group, _ = access.GroupAt(w.bed.AdminAddrs()[0])
	l := w.dial()
	w.eventually("the node is set up", func() error { return l.SkipRestartWait(t.Context()) })
	return w
}

func (w *world) dial() *redlock.Locker {
	cfg := w.cfg
	cfg.Logger = slog.New(slog.DiscardHandler)
	l, err := redlock.Dial(w.bed.Addrs(), cfg)
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { _ = l.Close() })
	return l
}

// eventually waits until check returns nil.
func (w *world) eventually(what string, check func() error) {
	w.Helper()
	err := check()
	for end := time.Now().Add(90 * time.Second); err != nil && time.Now().Before(end); err = check() {
		time.Sleep(slowly)
	}
	if err != nil {
		for _, s := range slices.Concat(w.bed.Sentinels(), w.bed.Servers()) {
			log, _ := s.Log(w.Context())
			w.Logf("the log of %s:\n%s", s.Addr(), log)
		}
		w.Fatalf("waited in vain until %s: %v", what, err)
	}
}

func (w *world) command(s *testbed.Server, args ...any) {
	w.Helper()
	if err := s.Command(w.Context(), args...).Err(); err != nil {
		w.Fatal(err)
	}
}

func (w *world) kill(s *testbed.Server) {
	w.dead[s] = true
	if err := s.Kill(w.Context()); err != nil {
		w.Fatal(err)
	}
}

func (w *world) living(all []*testbed.Server) []*testbed.Server {
	return slices.DeleteFunc(all, func(s *testbed.Server) bool { return w.dead[s] })
}

func (w *world) state(s *testbed.Server) state {
	text, _ := s.Command(w.Context(), "INFO").Text() // The state of a dead server is empty.
	return parseState(s.Addr(), text)
}

func (w *world) named(sentinel *testbed.Server) string {
	addr, _ := sentinel.Command(w.Context(), "SENTINEL", "GET-MASTER-ADDR-BY-NAME", w.group.Name).StringSlice()
	if len(addr) != 2 {
		return ""
	}
	return net.JoinHostPort(addr[0], addr[1])
}

// views returns the views of the running Sentinels.
func (w *world) views() []sentinel.View { return w.survey().Views }

func (w *world) survey() sentinel.Survey {
	all := sentinel.Open(w.group, 10*time.Second, SentinelACL)
	defer all.Close()
	return all.Survey(w.Context())
}

// checkOneMaster returns nil if one server is the master, all Sentinels agree, and all other servers
// replicate from it.
func (w *world) checkOneMaster() error { return w.checkMasterOf(w.living(w.bed.Sentinels())) }

// checkMasterOf is checkOneMaster for some of the Sentinels.
func (w *world) checkMasterOf(sentinels []*testbed.Server) error {
	servers := w.living(w.bed.Servers())
	var masters []state
	for _, s := range servers {
		if now := w.state(s); now.master {
			masters = append(masters, now)
		}
	}
	if len(masters) != 1 {
		return fmt.Errorf("there are %d masters", len(masters))
	}
	for _, sentinel := range sentinels {
		if named := w.named(sentinel); named != masters[0].addr {
			return fmt.Errorf("the master is %s, and a Sentinel names %s", masters[0].addr, named)
		}
	}
	if got := masters[0].replicas; len(got) != len(servers)-1 {
		return fmt.Errorf("the master has the replicas %v", got)
	}
	return nil
}

// run runs a failover, and calls at after each step.
func (w *world) run(ctx context.Context, at func(Step)) (Result, error) {
	return Run(ctx, Config{Group: w.group, Progress: func(step Step, text string) {
		w.Logf("%s %s", time.Now().Format("04:05.000"), text)
		at(step)
	}})
}

// outages measures the longest time without a success.
type outages struct {
	last    time.Time
	longest time.Duration
}

func (o *outages) succeed() {
	if !o.last.IsZero() {
		o.longest = max(o.longest, time.Since(o.last))
	}
	o.last = time.Now()
}

// figures summarizes what the servers' users observed.
type figures struct {
	locks, writes                        outages
	failedRequests, leasesLost, ranTwice int
}

// users are two processes that lock, and another program that writes. The test fails if a key has a second
// holder or a fencing token decreases.
type users struct {
	w       *world
	lockers [2]*redlock.Locker
	program *redis.Client
	stop    context.CancelFunc
	running sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	figures figures
	holders map[string]*redlock.Lease
	fences  map[string]uint64
	jobs    map[string]int // number of times that each job has run
	written []any          // what the other program has added to its set
}

const programKey = "written"

// startUsers acquires longLeases leases, and then sends a lock request and a write every gap.
func (w *world) startUsers(longLeases int, gap time.Duration) *users {
	u := &users{
		w: w, lockers: [2]*redlock.Locker{w.dial(), w.dial()},
		holders: map[string]*redlock.Lease{}, fences: map[string]uint64{}, jobs: map[string]int{},
	}
	admin := w.group.Server("")
	u.program = redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: w.group.Name, SentinelAddrs: w.group.Sentinels,
		Username: admin.Username, Password: admin.Password, SentinelUsername: admin.Username, SentinelPassword: admin.Password,
	})
	ctx, stop := context.WithCancel(w.Context())
	u.stop = stop
	w.Cleanup(func() {
		u.running.Wait()
		_ = u.program.Close()
	})
	var held sync.WaitGroup
	for i := range longLeases {
		held.Add(1)
		u.running.Go(func() { u.hold(ctx, i, sync.OnceFunc(held.Done)) })
		time.Sleep(protocol.RenewalInterval(redlock.DefaultTTL) / time.Duration(longLeases)) // Spread the renewals evenly over time.
	}
	held.Wait()
	u.every(ctx, gap, u.request)
	u.every(ctx, gap, func(ctx context.Context, i int) { u.intrude(ctx, i%longLeases) })
	u.every(ctx, 4*gap, func(ctx context.Context, i int) { u.job(ctx, u.lockers[0], fmt.Sprint("orders/job/", i)) })
	u.every(ctx, gap, u.write)
	u.awaitSuccess()
	return u
}

// every calls do at a fixed rate, however long the calls take.
func (u *users) every(ctx context.Context, gap time.Duration, do func(ctx context.Context, i int)) {
	u.running.Go(func() {
		ticks := time.NewTicker(gap)
		defer ticks.Stop()
		for i := 0; ctx.Err() == nil; i++ {
			u.running.Go(func() { do(ctx, i) })
			<-ticks.C
		}
	})
}

func (u *users) record(do func(f *figures)) {
	u.mu.Lock()
	defer u.mu.Unlock()
	do(&u.figures)
}

// got checks a new lease against the previous lease on the same key.
func (u *users) got(lease *redlock.Lease) {
	u.record(func(f *figures) {
		key, fence := lease.Key(), lease.Fence()
		if last := u.holders[key]; last != nil && last.Err() == nil {
			u.w.Errorf("%s has two holders", key)
		}
		if u.w.cfg.Mode != redlock.Plain && fence <= u.fences[key] {
			u.w.Errorf("the fence of %s has fallen from %d to %d", key, u.fences[key], fence)
		}
		u.holders[key], u.fences[key] = lease, fence
		f.locks.succeed()
	})
}

func (u *users) unlock(lease *redlock.Lease) {
	u.record(func(*figures) {
		if u.holders[lease.Key()] == lease {
			delete(u.holders, lease.Key())
		}
	})
	_ = lease.Unlock(u.w.Context()) // A leftover key shows up as a period without locks.
}

// hold holds a lease, and reacquires it if it is lost.
func (u *users) hold(ctx context.Context, i int, held func()) {
	defer held()
	for {
		lease, err := u.lockers[0].Lock(ctx, fmt.Sprint("orders/long/", i))
		if err != nil {
			return
		}
		u.got(lease)
		held()
		select {
		case <-lease.Done():
			u.record(func(f *figures) { f.leasesLost++ })
		case <-ctx.Done():
			return
		}
	}
}

// intrude has the other process try to acquire a long-lived lease's key.
func (u *users) intrude(ctx context.Context, i int) {
	if lease, err := u.lockers[1].TryLock(ctx, fmt.Sprint("orders/long/", i)); err == nil {
		u.got(lease)
		u.unlock(lease)
	}
}

// request locks one of a few keys briefly, and gives up after 5 s.
func (u *users) request(ctx context.Context, i int) {
	waiting, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	lease, err := u.lockers[i%2].Lock(waiting, fmt.Sprint("orders/brief/", i%7))
	if err == nil {
		u.got(lease)
		time.Sleep(10 * time.Millisecond)
		u.unlock(lease)
	} else if ctx.Err() == nil {
		u.record(func(f *figures) { f.failedRequests++ })
	}
}

func (u *users) job(ctx context.Context, l *redlock.Locker, key string) {
	_ = l.Once(ctx, key, time.Hour, func(context.Context) error { // Only a second run is an error here.
		u.record(func(f *figures) {
			u.jobs[key]++
			if u.jobs[key] > 1 {
				f.ranTwice++
			}
		})
		return nil
	})
}

func (u *users) write(ctx context.Context, i int) {
	if u.program.SAdd(ctx, programKey, i).Err() == nil {
		u.record(func(f *figures) {
			u.written = append(u.written, i)
			f.writes.succeed()
		})
	}
}

// awaitSuccess waits for a new lock and a write of the other program.
func (u *users) awaitSuccess() {
	since := time.Now()
	u.w.eventually("all programs work", func() (err error) {
		u.record(func(f *figures) {
			if f.locks.last.Before(since) {
				err = errors.New("nobody gets a lock")
			} else if f.writes.last.Before(since) {
				err = errors.New("the other program cannot write")
			}
		})
		return err
	})
}

// takeFigures returns what the users have seen since the last call. It first starts the jobs of that
// time again in the other process, and counts the writes that the other program has lost.
func (u *users) takeFigures() (taken figures, lostWrites int) {
	u.awaitSuccess()
	var jobs []string
	var written []any
	u.record(func(*figures) {
		for key := range u.jobs {
			jobs = append(jobs, key)
		}
		written, u.written = u.written, nil
	})
	for _, key := range jobs {
		u.job(u.w.Context(), u.lockers[1], key)
	}
	var found []bool
	u.w.eventually("the other program reads", func() (err error) {
		found, err = u.program.SMIsMember(u.w.Context(), programKey, written...).Result()
		return err
	})
	u.record(func(f *figures) {
		for _, key := range jobs {
			delete(u.jobs, key)
		}
		taken, *f = *f, figures{locks: outages{last: f.locks.last}, writes: outages{last: f.writes.last}}
	})
	return taken, len(slices.DeleteFunc(found, func(has bool) bool { return has }))
}

func (f figures) String() string {
	return fmt.Sprintf("%.2f s without a new lock, %d leases lost, %d jobs ran twice, %d requests failed; the other program waited %.2f s",
		f.locks.longest.Seconds(), f.leasesLost, f.ranTwice, f.failedRequests, f.writes.longest.Seconds())
}
