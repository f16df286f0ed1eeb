package bench

import (
	"bytes"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/internal/lab/delay"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// task is the configuration sent to a client process.
type task struct {
	Load
	testbed.Route
	Process   int
	RoundTrip time.Duration // to the farthest node
	Prefix    string        // shared by all keys of the run

	sleepUntil func(context.Context, time.Time) // nil for Go's timers, which tests in fake time need
}

// Work is the main function of a client process.
func Work(pipe *testbed.Pipe) error {
	var t task
	if err := pipe.Receive(&t); err != nil {
		return err
	}
	sleeper := delay.NewSleeper()
	defer sleeper.Close()
	t.sleepUntil = sleeper.Until

	m := newMeter(t.Load)
	locker, err := t.locker(m.observer())
	if err != nil {
		return err
	}
	defer locker.Close()

	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	if err := t.connect(ctx, locker); err != nil {
		return err
	}
	m.leases, err = t.hold(ctx, locker)
	if err != nil {
		return err
	}

	var start time.Time
	if err := errors.Join(pipe.Send("ready"), pipe.Receive(&start)); err != nil {
		return err
	}
	faultsOver := make(chan struct{})
	go func() {
		defer close(faultsOver)
		for pipe.Receive(new(string)) == nil { // until the input is closed
			stop()
		}
	}()

	err = t.run(ctx, locker, m, start, func(r *Result) error {
		var message bytes.Buffer // gob preserves the histograms, which JSON reduces to percentiles
		_ = gob.NewEncoder(&message).Encode(r)
		return pipe.Send(message.Bytes())
	})
	<-faultsOver // so that Close reaches all nodes
	return err
}

// connect opens the connections and loads the scripts, which on distant nodes can outlast the warm-up.
func (t *task) connect(ctx context.Context, locker *redlock.Locker) error {
	// Lock would wait for nodes that refuse the connections of this process.
	if _, err := check(ctx, locker); err != nil {
		return err
	}

	if lease, err := locker.TryLock(ctx, fmt.Sprintf("%sconnect/%d", t.Prefix, t.Process)); err == nil {
		_ = lease.Unlock(ctx) // The measurement reports any errors.
	}
	return nil
}

func (t *task) locker(o *redlock.Observer) (*redlock.Locker, error) {
	cfg := redlock.Config{
		TTL:        t.TTL,
		MaxTTL:     t.MaxTTL,
		Deployment: t.Deployment,
		Observer:   o,
		Logger:     slog.New(slog.DiscardHandler),
	}
	if t.Plain {
		cfg.Mode = redlock.Plain
	}
	return t.Route.Dial(nil, cfg)
}

// hold acquires the long-lived leases.
func (t *task) hold(ctx context.Context, locker *redlock.Locker) ([]*redlock.Lease, error) {
	return load.LockMany(t.Leases, func(number int) (*redlock.Lease, error) {
		return locker.Lock(ctx, fmt.Sprintf("%sheld/%d/%d", t.Prefix, t.Process, number))
	})
}

// warmup is how long the workers run before the measurement starts. A lock is counted when it is
// released, so the count reaches its steady rate only after one hold, and up to two round trips each for
// locking and unlocking.
func (t *task) warmup() time.Duration {
	if t.Hold >= t.Duration { // Don't wait for up to an hour. No lock is counted, and the result says why.
		return 0
	}
	return max(min(time.Second, t.Duration/4), 4*t.RoundTrip) + t.Hold
}

// run generates load beginning at start, and sends a result for each interval after the warm-up.
func (t *task) run(ctx context.Context, locker *redlock.Locker, m *meter, start time.Time, send func(*Result) error) error {
	begin := start.Add(t.warmup())
	end := begin.Add(t.Duration)
	m.measure(begin, end)

	workers := load.New(ctx, t.spec(locker, m))
	workers.Schedule(start, end)
	defer workers.Stop()

	timing.Sleep(ctx, time.Until(begin))
	m.cpu = load.ProcessorTime()
	for over := t.interval(); over < t.Duration && ctx.Err() == nil; over += t.interval() {
		timing.Sleep(ctx, time.Until(begin.Add(over)))
		if err := send(m.next()); err != nil {
			return err
		}
	}

	timing.Sleep(ctx, time.Until(end))
	// Send before stopping the workers, which can take longer than the run if many calls are in flight.
	return send(m.last(workers))
}

// spec is this process's part of the load. With a rate, the processes take turns.
func (t *task) spec(locker *redlock.Locker, m *meter) load.Spec {
	first := t.Process * t.Workers
	spec := load.Spec{
		Workers:    t.Workers,
		NewLock:    func(worker int) load.Lock { return t.Keys.newLock(locker, t.Prefix, first+worker) },
		OnDemand:   t.OnDemand,
		Hold:       t.Hold,
		Warmup:     t.warmup(),
		Record:     m.record,
		SleepUntil: t.sleepUntil,
	}
	if t.Rate > 0 {
		spec.Due = func(cycle int) time.Duration {
			locksBefore := cycle*t.Processes + t.Process
			const never = 1e9 // seconds; a tiny rate would overflow a Duration
			return time.Duration(min(float64(locksBefore)/t.Rate, never) * float64(time.Second))
		}
	}
	return spec
}
