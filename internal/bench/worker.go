package bench

import (
	"bytes"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// Load is what the processes do.
type Load struct {
	Processes  int           `json:"processes"`
	Workers    int           `json:"workers"` // of each process; each locks and unlocks in a loop
	Keys       Keys          `json:"keys"`
	Rate       float64       `json:"rate,omitempty"` // locks per second of all workers; 0: no limit
	Hold       time.Duration `json:"hold"`
	Duration   time.Duration `json:"duration"`
	TTL        time.Duration `json:"ttl"`
	MaxTTL     time.Duration `json:"max_ttl"`
	Deployment string        `json:"deployment,omitempty"`
	Plain      bool          `json:"plain"`
	// Leases is how many each process holds during the load, to see whether they are lost.
	Leases int `json:"leases,omitempty"`
}

// warmup is how long the workers lock before anything is measured.
func (l *Load) warmup() time.Duration { return min(time.Second, l.Duration/4) }

// interval is the length of a step in charts.
func (l *Load) interval() time.Duration { return max(100*time.Millisecond, l.Duration/100) }

// Keys says what the workers lock: "distinct", each its own key; "one", all the same; "N", one of N
// keys; "sets:N", N of 100 keys together; "slots:N", a slot of a semaphore for N holders.
type Keys string

// Parse returns the kind, and N.
func (k Keys) Parse() (kind string, n int, err error) {
	kind, number, _ := strings.Cut(string(k), ":")
	limit := map[string]int{"sets": 64, "slots": 1000}[kind]
	switch {
	case k == "distinct" || k == "one":
		return kind, 1, nil
	case limit == 0:
		kind, number, limit = "any", string(k), 1_000_000
	}
	if n, err = strconv.Atoi(number); err != nil || n < 1 || n > limit {
		return "", 0, errors.New("want distinct, one, a number of keys, sets:N or slots:N")
	}
	return kind, n, nil
}

// task is what a process is started with.
type task struct {
	Load
	testbed.Route
	Process int
	Prefix  string // of all keys
}

// Work is the main function of a process of the load.
func Work(pipe *testbed.Pipe) error {
	var t task
	if err := pipe.Receive(&t); err != nil {
		return err
	}
	m := newMeter(t.Workers)
	locker, err := t.locker(m.observer())
	if err != nil {
		return err
	}
	defer locker.Close()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	// Lock would wait for nodes that refuse the connections of this process.
	if err := testbed.Patiently(ctx, func(ctx context.Context) error { _, err := locker.Check(ctx); return err }); err != nil {
		return err
	}
	if m.leases, err = t.hold(ctx, locker); err != nil {
		return err
	}
	var start time.Time
	if err := errors.Join(pipe.Send("ready"), pipe.Receive(&start)); err != nil {
		return err
	}
	faultsOver := make(chan struct{})
	go func() {
		defer close(faultsOver)
		for pipe.Receive(new(string)) == nil { // until the input ends
			stop()
		}
	}()
	err = t.run(ctx, locker, m, start, func(r *Result) error {
		var message bytes.Buffer // gob has the histograms, of which JSON shows some percentiles
		_ = gob.NewEncoder(&message).Encode(r)
		return pipe.Send(message.Bytes())
	})
	<-faultsOver // so that Close reaches all nodes
	return err
}

// run locks from start on, and sends what it measures from the end of the warm-up on.
func (t *task) run(ctx context.Context, locker *redlock.Locker, m *meter, start time.Time, send func(*Result) error) error {
	locking, stop := context.WithCancel(ctx)
	defer stop()
	var workers sync.WaitGroup
	begin := start.Add(t.warmup())
	m.measure(begin, begin.Add(t.Duration))
	// all is closed when all workers are there. Otherwise, the first thousands would leave no
	// processor time to start the others.
	all := make(chan struct{})
	for i := range t.Workers {
		workers.Go(func() {
			<-all
			t.work(locking, locker, i, start, m)
		})
	}
	close(all)
	testbed.Sleep(ctx, time.Until(begin))
	m.cpu = processorTime()
	for over := t.interval(); over < t.Duration && ctx.Err() == nil; over += t.interval() {
		testbed.Sleep(ctx, time.Until(begin.Add(over)))
		if err := send(m.next()); err != nil {
			return err
		}
	}
	testbed.Sleep(ctx, time.Until(begin.Add(t.Duration)))
	// Sent before the workers end: with many calls under way, that can take longer than the run.
	err := send(m.last())
	stop()
	workers.Wait()
	return err
}

// hold acquires the leases that the process holds meanwhile.
func (t *task) hold(ctx context.Context, locker *redlock.Locker) ([]*redlock.Lease, error) {
	leases, errs := make([]*redlock.Lease, t.Leases), make([]error, t.Leases)
	var all sync.WaitGroup
	for i := range leases {
		all.Go(func() { leases[i], errs[i] = locker.Lock(ctx, fmt.Sprintf("%sheld/%d/%d", t.Prefix, t.Process, i)) })
	}
	all.Wait()
	return leases, errors.Join(errs...)
}

func (t *task) locker(o *redlock.Observer) (*redlock.Locker, error) {
	cfg := redlock.Config{TTL: t.TTL, MaxTTL: t.MaxTTL, Deployment: t.Deployment, Observer: o, Logger: slog.New(slog.DiscardHandler)}
	if t.Plain {
		cfg.Mode = redlock.Plain
	}
	return t.Route.Dial(nil, cfg)
}

// work is one worker. With a rate, each worker has its own times at which it has to lock. One that
// is late counts from when the lock was due, so that a stall is seen in every lock that it delayed.
func (t *task) work(ctx context.Context, locker *redlock.Locker, worker int, start time.Time, m *meter) {
	number, all := t.Process*t.Workers+worker, t.Processes*t.Workers
	acquire, due := t.acquirer(locker, number), start
	testbed.Sleep(ctx, time.Until(start))
	for i := 0; ctx.Err() == nil; i, due = i+1, time.Now() {
		if t.Rate > 0 {
			due = start.Add(time.Duration(float64(i*all+number) / t.Rate * float64(time.Second)))
			testbed.Sleep(ctx, time.Until(due))
		}
		m.waiting[worker].Store(due.UnixNano())
		lease, err := acquire(ctx)
		if err != nil && ctx.Err() != nil {
			return // last counts it as still waiting
		}
		m.waiting[worker].Store(0)
		if err != nil {
			m.count(func() { m.now.Errors["lock: "+kindOf(err)]++ })
			testbed.Sleep(ctx, 10*time.Millisecond) // errors that come at once are not the load
			continue
		}
		locked := time.Now()
		if t.Hold > 0 {
			testbed.Sleep(ctx, t.Hold)
		}
		unlocking := time.Now()
		err = lease.Unlock(ctx)
		unlocked := time.Now()
		m.count(func() {
			m.now.Locks++
			m.workers[worker]++
			m.now.Lock.record(locked.Sub(due))
			m.now.Unlock.record(unlocked.Sub(unlocking))
			if err != nil {
				m.now.Errors["unlock: "+kindOf(err)]++
			}
		})
	}
}

// acquirer returns a function that takes the next lock of a worker.
func (t *task) acquirer(locker *redlock.Locker, worker int) func(context.Context) (*redlock.Lease, error) {
	kind, n, _ := t.Keys.Parse()
	random := rand.New(rand.NewPCG(uint64(worker), 0))
	key := func(number int) string { return t.Prefix + strconv.Itoa(number) }
	semaphore := locker.Semaphore(t.Prefix+"semaphore", n)
	return func(ctx context.Context) (*redlock.Lease, error) {
		switch kind {
		case "distinct":
			return locker.Lock(ctx, key(worker))
		case "sets":
			keys := make([]string, n)
			for i, number := range random.Perm(100)[:n] {
				keys[i] = key(number)
			}
			return locker.LockAll(ctx, keys...)
		case "slots":
			return semaphore.Acquire(ctx)
		default:
			return locker.Lock(ctx, key(random.IntN(n)))
		}
	}
}

// meter gathers what happens in a process. It is safe for concurrent use.
type meter struct {
	leases []*redlock.Lease // that the process holds meanwhile
	// waiting says when the call of each worker was due, in Unix nanoseconds; 0: it does not wait.
	waiting []atomic.Int64
	cpu     time.Duration // that the process had used when the interval began

	mu      sync.Mutex // guards the fields below
	begin   time.Time  // of what is measured
	end     time.Time
	now     *Result // of this interval
	workers []int64 // locks of each
}

func newMeter(workers int) *meter {
	return &meter{waiting: make([]atomic.Int64, workers), workers: make([]int64, workers), now: newResult(Load{})}
}

// measure sets what is measured. The rest is not counted, however late the goroutine is that asks
// for the figures: with many workers it waits for the processor as they do.
func (m *meter) measure(begin, end time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.begin, m.end = begin, end
}

// count calls add, one call at a time, if what happens now is measured.
func (m *meter) count(add func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if now := time.Now(); !now.Before(m.begin) && now.Before(m.end) {
		add()
	}
}

// next begins the next interval and returns the result of the one that is over. One goroutine calls
// it.
func (m *meter) next() *Result {
	m.mu.Lock()
	defer m.mu.Unlock()
	over, cpu := m.now, processorTime()
	over.Memory, over.CPU = memory(), float64((cpu - m.cpu).Microseconds())
	m.now, m.cpu = newResult(Load{}), cpu
	return over
}

// last returns the result of the last interval, with what is known only at the end. Nothing is
// counted any more.
func (m *meter) last() *Result {
	m.measure(time.Time{}, time.Time{})
	r := m.next()
	r.PerWorker = m.workers
	for i := range m.waiting {
		due := m.waiting[i].Load()
		if waited := time.Since(time.Unix(0, due)); due != 0 && waited > time.Second {
			r.Waited.record(waited)
		}
	}
	for _, lease := range m.leases {
		if lease.Err() != nil {
			r.Others.Lost++
		}
	}
	return r
}

// kindOf returns the text of the sentinel error that err matches.
func kindOf(err error) string {
	for _, known := range []error{redlock.ErrNoQuorum, redlock.ErrHeld, redlock.ErrExpired, redlock.ErrLost} {
		if errors.Is(err, known) {
			return strings.TrimPrefix(known.Error(), "redlock: ")
		}
	}
	return err.Error()
}

func (m *meter) observer() *redlock.Observer {
	return &redlock.Observer{
		Locked: func(_ context.Context, l redlock.Locked) {
			m.count(func() {
				m.now.Rounds += int64(l.Rounds)
				if l.Handoff {
					m.now.Handoffs++
				}
			})
		},
		Answered: func(_ context.Context, a redlock.Answer) {
			m.count(func() {
				n := m.now.node(a.Addr)
				switch {
				case a.Err != nil:
					n.Failed++
					n.Error = a.Err.Error()
					return
				case !a.Done:
					n.Refused++
				case a.Op == "grant":
					n.Granted++
				}
				n.Answer.record(a.Took)
			})
		},
	}
}

// processorTime is the time that all cores have worked for this process.
func processorTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // fails only for wrong arguments
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// memory is what Go's runtime has taken from the system and not given back.
func memory() uint64 {
	samples := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(samples)
	return samples[0].Value.Uint64() - samples[1].Value.Uint64()
}
