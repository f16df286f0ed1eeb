package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/docs"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// workerVariable makes this test binary act as a client process.
const workerVariable = "QUORUMLOCK_TEST_WORKER"

func TestMain(m *testing.M) {
	inherited.Reset()
	if os.Getenv(workerVariable) == "" {
		os.Exit(m.Run())
	}
	err := Work(testbed.NewPipe(os.Stdin, os.Stdout))
	if err == nil && os.Getenv(workerVariable) == "fails late" {
		err = errors.New("no memory")
	}
	if err != nil {
		io.WriteString(os.Stderr, err.Error())
		os.Exit(1)
	}
}

// quick returns the configuration of a short run on in-memory nodes.
func quick() Config {
	return Config{
		Load:  Load{Processes: 1, Workers: 4, Keys: "distinct", Duration: 400 * time.Millisecond, TTL: 2 * time.Second, MaxTTL: 2 * time.Second},
		Nodes: testbed.Spec{Kind: testbed.Embedded, Nodes: 3},
		Worker: func() *exec.Cmd {
			cmd := exec.Command(os.Args[0])
			cmd.Env = append(os.Environ(), workerVariable+"=1")
			return cmd
		},
		Notify: func(Event) {},
	}
}

// Four workers that hold each lock for 50 ms acquire as many locks per second as their keys allow.
// Locking itself is instantaneous in fake time.
func TestLoads(t *testing.T) {
	for _, c := range []struct {
		load   Load
		locks  int64
		fewest int64
	}{
		{Load{Keys: "distinct"}, 80, 20},
		{Load{Keys: "one"}, 20, 5},
		{Load{Keys: "slots:2"}, 40, 10},
		{Load{Keys: "readers:100"}, 80, 20},
		{Load{Keys: "readers:1"}, 20, 4}, // nearly all are writers
		{Load{Keys: "sets:51"}, 20, 3},   // two sets of 51 keys overlap
		{Load{Keys: "1000"}, 80, 18},
		{Load{Keys: "distinct", Plain: true}, 80, 20},
		{Load{Keys: "distinct", Rate: 40}, 40, 10},
		{Load{Keys: "distinct", Rate: 1e9}, 80, 20},
	} {
		synctest.Test(t, func(t *testing.T) {
			task := task{Load: c.load, Prefix: "test/"}
			task.Processes, task.Workers, task.Hold, task.Duration = 1, 4, 50*time.Millisecond, time.Second
			m, r := newMeter(task.Load), newResult(task.Load)
			cfg := redlock.Config{Observer: m.observer()}
			if task.Plain {
				cfg.Mode = redlock.Plain
			}
			err := task.run(t.Context(), redlocktest.Start(t, 3).Locker(cfg), m, time.Now(), func(sent *Result) error {
				r.add(sent, len(r.Series))
				return nil
			})
			r.finish(task.Duration)
			if math.Abs(float64(r.Locks-c.locks)) > 4 || r.Fewest < c.fewest-1 || err != nil || len(r.Errors) > 0 || len(r.Series) != 10 {
				t.Errorf("%+v: got %d locks, want about %d; %v\n%s", c.load, r.Locks, c.locks, err, Text(r.Page()))
			}
			if n := r.Nodes[0]; n.Granted < 5 || n.Failed > 0 {
				t.Errorf("%+v: got a node %+v", c.load, n)
			}
		})
	}
}

// A long hold does not lower the rate. One that outlasts the run yields no rate rather than a wrong one.
func TestRateWithLongHold(t *testing.T) {
	for hold, want := range map[time.Duration]int64{3 * time.Second: 80, 4500 * time.Millisecond: 0, time.Hour: 0} {
		synctest.Test(t, func(t *testing.T) {
			task := task{Load: Load{Processes: 1, Workers: 200, Keys: "distinct", Rate: 20, Hold: hold, Duration: 4 * time.Second}}
			m, r := newMeter(task.Load), newResult(task.Load)
			err := task.run(t.Context(), redlocktest.Start(t, 1).Locker(redlock.Config{}), m, time.Now(), func(sent *Result) error {
				r.add(sent, len(r.Series))
				return nil
			})
			if err != nil || math.Abs(float64(r.Locks-want)) > 1 {
				t.Errorf("hold %v: got %d locks, want %d; %v", hold, r.Locks, want, err)
			}
		})
	}
}

// The due times of a tiny rate do not overflow into the past.
func TestTinyRate(t *testing.T) {
	task := task{Load: Load{Processes: 1, Workers: 1, Rate: 1e-300}}
	if due := task.spec(nil, nil).Due(1); due < 24*time.Hour {
		t.Errorf("the second lock is due after %v", due)
	}
}

// With a rate, a stall shows in every lock that it delayed, not just in one lock per worker.
func TestStallShows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		task := task{Load: Load{Processes: 1, Workers: 4, Keys: "distinct", Rate: 100, Duration: time.Second}}
		m, lock := newMeter(task.Load), Latency{}
		nodes := redlocktest.Start(t, 3)
		locker := nodes.Locker(redlock.Config{Observer: m.observer()})
		time.AfterFunc(500*time.Millisecond, func() { nodes.Hang() })
		time.AfterFunc(900*time.Millisecond, func() { nodes.Heal() })
		err := task.run(t.Context(), locker, m, time.Now(), func(sent *Result) error {
			lock.merge(sent.Lock)
			return nil
		})
		if fast, slow := lock.at(55), lock.at(75); err != nil || fast > 50 || slow < 50 {
			t.Errorf("got a lock after %v ms at 55 %%, and %v ms at 75 %%: want about 35 %% of more than 50 ms; %v", fast, slow, err)
		}
	})
}

// With a rate, the latency includes every lock that was due, even if the nodes hang until the end and most
// of those locks never start. That holds for stalls shorter than unfinishedAfter too.
func TestOverdueLocksCount(t *testing.T) {
	for _, duration := range []time.Duration{time.Second, 4 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			task := task{Load: Load{Processes: 1, Workers: 2, Keys: "distinct", Rate: 1000, Duration: duration}}
			m, r, nodes := newMeter(task.Load), newResult(task.Load), redlocktest.Start(t, 3)
			time.AfterFunc(task.warmup()+duration/2, func() { nodes.Hang() })
			err := task.run(t.Context(), nodes.Locker(redlock.Config{}), m, time.Now(), func(sent *Result) error {
				r.add(sent, len(r.Series))
				return nil
			})
			r.finish(duration)
			near := func(got, want float64) bool { return math.Abs(got-want) <= 0.02*want }
			due := milliseconds(duration) // one per millisecond
			if err != nil || !near(float64(r.Lock.count()), due) || !near(float64(r.Locks), due/2) ||
				!near(r.Lock.at(75), due/4) || !near(r.Lock.at(100), due/2) {
				t.Errorf("%v: got %d locks, %d latencies, a p75 of %v ms and a maximum of %v ms; %v",
					duration, r.Locks, r.Lock.count(), r.Lock.at(75), r.Lock.at(100), err)
			}
			if want := max(0, due/2-1000); !near(float64(r.Unfinished), want) {
				t.Errorf("%v: got %d unfinished locks, want %v", duration, r.Unfinished, want)
			}
		})
	}
}

// The backlog of an overloaded or stalled warm-up counts neither as due nor as latency.
func TestWarmupBacklogIsDropped(t *testing.T) {
	for _, hang := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			task := task{Load: Load{Processes: 1, Workers: 2, Keys: "distinct", Rate: 5000, Hold: 20 * time.Millisecond, Duration: time.Second}}
			m, r, nodes := newMeter(task.Load), newResult(task.Load), redlocktest.Start(t, 3)
			if hang {
				time.AfterFunc(task.warmup()/2, func() { nodes.Hang() })
			}
			err := task.run(t.Context(), nodes.Locker(redlock.Config{Observer: m.observer()}), m, time.Now(), func(sent *Result) error {
				r.add(sent, len(r.Series))
				return nil
			})
			r.finish(task.Duration)
			notes := fmt.Sprint(r.warnings())
			// Each worker may still be busy with one lock from the warm-up.
			if n := r.Lock.count(); err != nil || n < 4998 || n > 5002 || r.Lock.at(99) > 1010 || !strings.Contains(notes, "of the 5,000 locks") {
				t.Errorf("hang %v: got %d latencies; %v\n%s", hang, n, err, notes)
			}
		})
	}
}

// Nodes write to disk as the deployment guide prescribes, and have a restart wait after a crash, which the
// result records. Durable nodes have none.
func TestPersistence(t *testing.T) {
	testutil.Long(t)
	guide := regexp.MustCompile(`\nappendfsync (\w+)`).FindStringSubmatch(docs.Deploy)[1]
	for durable, want := range map[bool]string{false: guide, true: "always"} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			cfg := quick()
			cfg.Nodes.Kind, cfg.Durable, cfg.Rate, cfg.Duration = testbed.Process, durable, 50, 3*time.Second
			cfg.Faults = []testbed.Fault{{Kind: testbed.Kill, Target: "#2", Length: time.Millisecond}}
			r, err := Run(t.Context(), cfg)
			if errors.Is(err, testbed.ErrMissing) && os.Getenv("CI") == "" {
				t.Skip(err)
			} else if err != nil {
				t.Fatal(err)
			}
			var page strings.Builder
			if err := r.Page().Write(&page); err != nil || !strings.Contains(page.String(), "appendfsync "+want) {
				t.Errorf("the page does not name the setting; got %q, %v", r.Appendfsync, err)
			}
			waited := len(r.RestartWaits) == 1 && r.RestartWaits[0].Node == 1
			if marked := strings.Contains(page.String(), "<title>restart wait</title>"); waited == durable || marked == durable {
				t.Errorf("got the restart waits %+v; marked in the chart: %v", r.RestartWaits, marked)
			}
		})
	}
}

// Processes lock on existing nodes, which must all be listed, while a link is slow. Events report the
// fault, all nodes are measured, and none stores the proxy's address. The result fits in 80 columns.
// If a process fails at the start, the error says why, and no key is left behind.
func TestRun(t *testing.T) {
	testutil.Long(t)
	nodes, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Embedded, Nodes: 3})
	if err != nil {
		t.Fatal(err)
	}
	defer nodes.Close()
	cfg := quick()
	locker, err := (&task{Load: cfg.Load, Route: nodes.Route()}).locker(nil)
	if err != nil {
		t.Fatal(err)
	}
	defer locker.Close()
	if err := testbed.Patiently(t.Context(), locker.SkipRestartWait); err != nil {
		t.Fatal(err)
	}
	cfg.Existing, cfg.Processes = nodes.Addrs()[:2], 2
	if _, err := Run(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), "use "+strings.Join(nodes.Addrs(), ",")) {
		t.Errorf("got %v for two of three nodes", err)
	}
	cfg.Existing = nodes.Addrs()
	cfg.Faults = []testbed.Fault{{Kind: testbed.Slow, Target: "#1", Value: "1ms", Start: 100 * time.Millisecond, Length: 100 * time.Millisecond}}
	var said []string
	cfg.Notify = func(e Event) {
		if e.Text != "" {
			said = append(said, e.Text)
		}
	}
	r, err := Run(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := strings.Join(said, "; "), "slow:#1:1ms@100ms+100ms on node 1"; got != "fault started: "+want+"; fault ended: "+want || len(r.Faults) != 1 {
		t.Errorf("got events %q and faults %v", got, r.Faults)
	}
	if len(r.PerWorker) != 8 || len(r.Series) != 4 || r.Memory == 0 || r.CPU == 0 || len(r.Nodes) != 3 || r.Nodes[2].Granted == 0 {
		t.Errorf("got %+v", r)
	}
	for line := range strings.Lines(Text(r.Page())) {
		if got := len([]rune(line)); got > 81 {
			t.Errorf("got a line of %d columns: %s", got, line)
		}
	}
	if err := r.Page().Write(io.Discard); err != nil {
		t.Error(err)
	}
	cfg.Leases, cfg.Faults = 3, nil
	commands := make(chan *exec.Cmd, 2)
	commands <- cfg.Worker() // it holds leases when the next one fails
	commands <- exec.Command("sh", "-c", "echo no memory >&2; exit 3")
	cfg.Worker = func() *exec.Cmd { return <-commands }
	_, err = Run(t.Context(), cfg)
	if left, failed := nodes.Nodes()[0].RemoveKeys(t.Context(), "bench/"); err == nil ||
		failed != nil || len(left) > 0 || !strings.Contains(err.Error(), "no memory") {
		t.Errorf("got %v, and %q are left, %v; want the reason, and no key", err, left, failed)
	}
	client := redis.NewClient(&redis.Options{Addr: nodes.Addrs()[0]})
	defer client.Close()
	if list := client.Get(t.Context(), "quorumlock:nodes").Val(); strings.Count(list, "127.0.0.1:") != 3 {
		t.Errorf("got %s, want one address for each node", list)
	}
}

// An interrupted run returns what it has measured; one that has measured nothing returns an error.
func TestInterrupt(t *testing.T) {
	cfg := quick()
	cfg.Duration = time.Hour
	ctx, interrupt := context.WithCancel(t.Context())
	cfg.Notify = func(e Event) {
		if e.Point == nil {
			interrupt()
		}
	}
	cfg.Faults = []testbed.Fault{{Kind: testbed.Pause, Target: "1", Start: 150 * time.Millisecond}}
	r, err := Run(ctx, cfg)
	if err != nil || !r.Interrupted || r.Seconds > 60 {
		t.Errorf("got %+v, %v", r, err)
	}
	if _, err := Run(ctx, cfg); err == nil {
		t.Error("got no error for a run that was interrupted at once")
	}
}

// When the library grants nothing, the summary counts lost leases and calls that still wait. Like
// every point of the chart, the last one counts only completed locks.
func TestCollapseShows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		task := task{Load: Load{Processes: 1, Workers: 4, Keys: "distinct", Hold: 10 * time.Millisecond, Duration: 10 * time.Second, Leases: 7}}
		m, nodes := newMeter(task.Load), redlocktest.Start(t, 3)
		locker := nodes.Locker(redlock.Config{TTL: 3 * time.Second, Observer: m.observer()})
		var err error
		if m.leases, err = task.hold(t.Context(), locker); err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(5*time.Second, func() { nodes.Hang() })
		r := newResult(task.Load)
		err = task.run(t.Context(), locker, m, time.Now(), func(sent *Result) error {
			r.add(sent, len(r.Series))
			return nil
		})
		r.finish(task.Duration)
		// A worker may spend up to one TTL of the five seconds in Unlock.
		if last := r.Series[len(r.Series)-1]; err != nil || r.Others.Lost != 7 || r.Unfinished != 4 || r.Lock.at(100) < 2000 || last.P99 != 0 {
			t.Errorf("got %d lost leases and %d unfinished calls, of %v ms, and at last %s; %v", r.Others.Lost, r.Unfinished, r.Lock.at(100), &last, err)
		}
	})
}

// If a process fails after sending its measurements, the result reports why.
func TestWorkerFails(t *testing.T) {
	testutil.Long(t)
	cfg := quick()
	cfg.Worker = func() *exec.Cmd { return exec.Command("env", workerVariable+"=fails late", os.Args[0]) }
	r, err := Run(t.Context(), cfg)
	if err != nil || r.Locks == 0 || !strings.Contains(fmt.Sprint(r.Problem()), "no memory") {
		t.Errorf("got %+v, %v", r, err)
	}
}

// The result names the most common reason for failed requests, even if it was not the last one, and even
// if the numbers in it vary.
func TestCommonFailure(t *testing.T) {
	r := newResult(Load{Processes: 1, Duration: time.Second})
	for interval, text := range []string{"OOM at 9 bytes", "timeout", "OOM at 10 bytes", "OOM at 11 bytes", "timeout"} {
		sent := newResult(Load{})
		sent.node(fmt.Sprint("node", interval%2)).record(redlock.Answer{Err: errors.New(text)})
		r.add(sent, interval)
	}
	r.Locks, r.PerWorker = 1, []int64{1}
	r.finish(time.Second)
	if text, want := Text(r.Page()), "5 requests to the nodes failed. Most common reason (3): OOM at "; !strings.Contains(text, want) {
		t.Errorf("want %q in:\n%s", want, text)
	}
	if data, err := json.Marshal(r); !regexp.MustCompile(`"common_failure":{"reason":"OOM at \d+ bytes","count":3}`).Match(data) {
		t.Errorf("got %s, %v", data, err)
	}
}
