// Package benchrun benchmarks one client, using the load generator of redlock bench.
//
// It must also compile against the last release of the library, so the only packages it may import
// from this project are redlock and load.
package benchrun

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"runtime/pprof"
	"time"

	"github.com/redis/go-redis/v9/logging"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

// Kind selects what a process does, and therefore which messages it exchanges.
type Kind int

const (
	Load   Kind = iota // locks and unlocks in a loop, and sends a [Result]
	Crowd              // holds many read locks, as instructed by each [Gathering]
	Member             // shares keys using Spread, and replies to each [Order] with a [Report]
	Fleet              // simulates many processes, and sends a [FleetResult]
	Stall              // simulates many processes whose servers stall, and sends a [Recovery]
	First              // takes the first lock of a process, and sends how long that took
)

// Task describes what one process does in a run.
type Task struct {
	Kind    Kind
	Client  string
	Addrs   []string
	Workers int
	Rate    int           // if positive, replaces Workers with this many randomly timed calls per second
	OneKey  bool          // contend for one key, instead of using a new key for each lock
	Hold    time.Duration // how long a lock is held
	Exact   bool          // time holds with [SleepUntil] instead of a Go timer
	Pause   time.Duration // how long a worker waits between locks
	TTL     time.Duration // lease TTL; 0 means the client's default
	Leases  int           // number of leases acquired before the load and held throughout
	Keys    int           // number of keys that the members share
	Warm    time.Duration // length of the warm-up
	For     time.Duration
	Profile string // file name prefix for CPU profiles; empty disables profiling

	FleetSpec // used by the Fleet, Stall and First kinds
}

// Work is the main function of a worker process. It exchanges JSON messages, the first of which is the
// [Task].
func Work(ctx context.Context, input io.Reader, output io.Writer) error {
	in := json.NewDecoder(input)
	out := json.NewEncoder(output)
	var t Task
	if err := in.Decode(&t); err != nil {
		return err
	}
	logging.Disable() // go-redis writes a line for each failed connection
	switch {
	case t.Kind == Crowd:
		return t.workCrowd(ctx, in, out)
	case t.Kind == Member:
		return t.workMember(ctx, in, out)
	case t.Kind == Fleet:
		return t.workFleet(ctx, in, out)
	case t.Kind == Stall:
		return t.workStall(ctx, in, out)
	case t.Kind == First:
		return t.workFirst(ctx, in, out)
	case t.Client == RawSockets:
		return t.workRaw(in, out)
	}
	return t.workLoad(ctx, in, out)
}

// workLoad puts the task's client under load.
func (t Task) workLoad(ctx context.Context, in *json.Decoder, out *json.Encoder) error {
	lock, err := Open(ctx, t)
	if err != nil {
		return err
	}
	countLost, err := t.Keep(ctx, lock)
	if err != nil {
		return err
	}
	r, err := t.measure(in, out, func(length time.Duration, prefix string) (Result, error) {
		return t.drive(ctx, lock, length, prefix), nil
	})
	if err != nil {
		return err
	}
	r.Lost = countLost()
	return out.Encode(r)
}

// driver locks and unlocks keys with the given prefix for the given time.
type driver func(length time.Duration, prefix string) (Result, error)

// measure runs the warm-up, reports that it is done, and starts measuring when the next message
// arrives.
func (t Task) measure(in *json.Decoder, out *json.Encoder, drive driver) (Result, error) {
	warm, err := drive(t.Warm, "warm")
	if err != nil {
		return Result{}, err
	}
	runtime.GC()
	if err := errors.Join(out.Encode("warm"), in.Decode(new(string))); err != nil {
		return Result{}, err
	}
	endProfile, err := t.beginProfile("")
	if err != nil {
		return Result{}, err
	}
	r, err := drive(t.For, "bench")
	r.WarmLocks = warm.Locks
	return r, errors.Join(err, endProfile())
}

// beginProfile starts a CPU profile, if the task requests one. suffix is appended to the file name.
func (t Task) beginProfile(suffix string) (end func() error, err error) {
	if t.Profile == "" {
		return func() error { return nil }, nil
	}
	file, err := os.Create(t.Profile + suffix + ".pprof")
	if err != nil {
		return nil, err
	}
	if err := pprof.StartCPUProfile(file); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return func() error {
		pprof.StopCPUProfile()
		return file.Close()
	}, nil
}

// drive runs the workers for the given time. Calls still in progress at the end are abandoned.
func (t Task) drive(ctx context.Context, lock Lock, length time.Duration, prefix string) Result {
	if t.Rate > 0 {
		return t.driveAtRandom(ctx, lock, length, prefix)
	}
	m := &meter{}
	spec := load.Spec{
		Workers:   t.Workers,
		NewLock:   func(worker int) load.Lock { return t.newLock(lock, prefix, worker) },
		Hold:      t.Hold,
		ThinkTime: t.Pause,
		Record:    m.record,
	}
	if t.Exact {
		spec.HoldUntil = SleepUntil
	}
	workers := load.New(ctx, spec)
	cpu, allocations := usage(func() {
		begin := time.Now()
		m.end = begin.Add(length)
		workers.Schedule(begin, m.end)
		time.Sleep(length)
	})
	workers.Stop()
	r := m.counted
	r.CPU = cpu
	r.Allocations = allocations
	r.Length = length
	return r
}

// newLock returns a function that locks a worker's next key.
func (t Task) newLock(lock Lock, prefix string, worker int) load.Lock {
	number := 0
	return func(ctx context.Context) (load.Lease, error) {
		if t.OneKey {
			return lock(ctx, prefix)
		}
		number++
		return lock(ctx, fmt.Sprintf("%s/%d/%d", prefix, worker, number))
	}
}
