package bench

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// distantLease is a lease that takes this long to unlock.
type distantLease time.Duration

func (d distantLease) Unlock(context.Context) error {
	time.Sleep(time.Duration(d))
	return nil
}

// runDistant measures, in fake time, a lock whose calls each take exactly 200 ms. The generator's timers
// fire late by oversleep.
func runDistant(t *testing.T, l Load, oversleep time.Duration) *Result {
	const rtt = 200 * time.Millisecond
	l.Processes, l.Keys, l.Duration = 1, "distinct", time.Second
	r := newResult(l)
	r.node("a:1")
	synctest.Test(t, func(t *testing.T) {
		task, m := task{Load: l, RoundTrip: rtt}, newMeter(l)
		spec := task.spec(nil, m)
		spec.SleepUntil = func(_ context.Context, due time.Time) { time.Sleep(time.Until(due) + oversleep) }
		spec.NewLock = func(int) load.Lock {
			return func(context.Context) (load.Lease, error) {
				time.Sleep(rtt)
				return distantLease(rtt), nil
			}
		}
		end := time.Now().Add(task.warmup() + l.Duration)
		m.measure(end.Add(-l.Duration), end)
		workers := load.New(t.Context(), spec)
		workers.Schedule(time.Now(), end)
		defer workers.Stop()
		time.Sleep(time.Until(end))
		r.add(m.last(workers), 0)
	})
	r.finish(l.Duration)
	return r
}

// A rate gets the workers that it needs, and every lock has its true latency, including those cut off.
func TestOpenLoop(t *testing.T) {
	r := runDistant(t, Load{Rate: 500, Workers: MaxWorkers, OnDemand: true}, 0)
	if r.Locks != 500 || r.Lock.at(0) < 198 || r.Lock.at(100) > 202 || r.WorkersUsed > 201 || len(r.warnings()) > 0 {
		t.Errorf("the fastest lock took %v ms in:\n%s", r.Lock.at(0), Text(r.Page()))
	}
}

// If bench delays the locks, every kind of page says so first, and names the cause.
func TestBenchAsTheBottleneck(t *testing.T) {
	for cause, r := range map[string]*Result{
		"ran out of workers":   runDistant(t, Load{Rate: 500, Workers: 64}, 0),
		"limit of 100 workers": runDistant(t, Load{Rate: 500, Workers: 100, OnDemand: true}, 0),
		"short of CPU time":    runDistant(t, Load{Rate: 500, Workers: MaxWorkers, OnDemand: true}, 300*time.Millisecond),
	} {
		runs := []*Result{r}
		for _, text := range []string{Summary(r.Page()), Summary((&Comparison{Runs: runs}).Page()), Summary((&Curve{Steps: runs}).Page())} {
			if !strings.HasPrefix(text, "Bench itself") || !strings.Contains(strings.Join(strings.Fields(text), " "), cause) {
				t.Errorf("want %q in:\n%s", cause, text)
			}
		}
	}
}

// An outage is reported even if it leaves p99 unchanged, and is not blamed on bench.
func TestOutageIsAWarning(t *testing.T) {
	for _, rate := range []float64{0, 50} {
		synctest.Test(t, func(t *testing.T) {
			task := task{Load: Load{Processes: 1, Workers: 1, Keys: "distinct", Rate: rate, Hold: 10 * time.Millisecond, Duration: 5 * time.Second}}
			m, r, nodes := newMeter(task.Load), newResult(task.Load), redlocktest.Start(t, 1)
			time.AfterFunc(2*time.Second, func() { nodes.Hang() })
			time.AfterFunc(4*time.Second, func() { nodes.Heal() })
			err := task.run(t.Context(), nodes.Locker(redlock.Config{Observer: m.observer()}), m, time.Now(), func(sent *Result) error {
				r.add(sent, len(r.Series))
				return nil
			})
			r.finish(task.Duration)
			if text := Summary(r.Page()); err != nil || !strings.HasPrefix(text, "p50") || !strings.Contains(text, "Locking stopped for") {
				t.Errorf("rate %v: got %v and:\n%s", rate, err, text)
			}
		})
	}
}

// Trouble in one run is reported even if the page shows another.
func TestWarningInARepeat(t *testing.T) {
	r := repeated(3, time.Millisecond, 2*time.Millisecond, 3*time.Millisecond)
	r.Repeats[2].run.Errors["lock: no quorum"] = 7
	if text := Summary((&Comparison{Runs: []*Result{r}, repeatsOnly: true}).Page()); !strings.Contains(text, "7 calls failed: lock: no quorum (1 of 3 runs") {
		t.Errorf("got:\n%s", text)
	}
}

// Replies that come too late to count are named as the cause, whether or not any lock succeeded.
func TestLateRepliesAreExplained(t *testing.T) {
	r := measured(1, 1)
	r.Load.TTL = redlock.DefaultTTL
	r.Nodes[0].Answer.record(600 * time.Millisecond)
	if text := Summary(r.Page()); !strings.Contains(text, "NodeTimeout") {
		t.Errorf("got:\n%s", text)
	}
	if r.Locks = 0; !strings.Contains(r.Problem().Error(), "NodeTimeout") {
		t.Errorf("got %v", r.Problem())
	}
}

// If the workers ran out because they all queued for the keys, the summary blames the keys.
func TestKeysAsTheBottleneck(t *testing.T) {
	r := runDistant(t, Load{Rate: 500, Workers: 64}, 0)
	for keys, isBusy := range map[Keys]bool{"one": true, "slots:5": true, "9": true, "1000": false, "distinct": false} {
		r.Load.Keys, r.Load.Hold = keys, 20*time.Millisecond
		if text := Summary(r.Page()); strings.Contains(text, "impossible") != isBusy || strings.Contains(text, "Bench") == isBusy {
			t.Errorf("%s: got\n%s", keys, text)
		}
	}
}

// Rows that share a warning share its line, and advice is given once.
func TestNoWarningAppearsTwice(t *testing.T) {
	rows := []*Result{measured(1, 1), measured(3, 1), measured(5, 1)}
	for i, r := range rows {
		r.Errors["lock: no quorum"] = 7
		r.Lock.recordMany(time.Millisecond, 99)
		r.Late = int64(10 + i/2)
	}
	want := []string{
		"1 node; 3 nodes: Bench started 10% of the locks late because it was short of CPU time, and their latency includes that delay. Lower --rate, or use an idle machine.",
		"7 calls failed: lock: no quorum",
		"5 nodes: Bench started 11% of the locks late because it was short of CPU time, and their latency includes that delay.",
	}
	if got := warningsOfRows(rows, (*Result).setupName); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// Getting no lock is the expected result once a scenario has killed half of the nodes.
func TestNoLockWithoutAQuorum(t *testing.T) {
	for nodes, tolerated := range map[int]int{1: 0, 2: 0, 3: 1, 4: 1, 5: 2, 6: 2} {
		for killed := range nodes + 1 {
			r := measured(nodes, 1)
			r.Locks = 0
			r.killed = killed
			if err := r.Problem(); (err == nil) != (killed > tolerated) {
				t.Errorf("%d of %d nodes killed: got %v", killed, nodes, err)
			}
		}
	}
}
