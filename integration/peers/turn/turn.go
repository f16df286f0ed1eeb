// Package turn benchmarks one client, using the load generator of redlock bench.
//
// It must also compile against earlier revisions of the library, so the only packages it may import
// from this project are redlock and load.
package turn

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

// Kind says what a process does, and so which messages it exchanges.
type Kind int

const (
	Load   Kind = iota // its workers lock and unlock in a loop, and it sends a [Result]
	Crowd              // it holds many locks of readers, as each [Gathering] says
	Member             // it shares keys with others by Spread, and replies to each [Order] with a [Report]
	Fleet              // it simulates many processes, and sends a [FleetResult]
	Stall              // it simulates many processes whose servers stall, and sends a [Recovery]
)

// Task is what one process does in a turn.
type Task struct {
	Kind    Kind
	Client  string
	Addrs   []string
	Workers int
	OneKey  bool          // otherwise each lock has a new key
	Hold    time.Duration // how long a lock is held
	Exact   bool          // holds end by [SleepUntil], and not by a timer
	Pause   time.Duration // of a worker between its locks
	TTL     time.Duration // of leases; 0: the client's default
	Leases  int           // that are held before and during the load
	Keys    int           // that members share
	Warm    time.Duration // load before measuring
	For     time.Duration
	Profile string // how the names of files with CPU profiles begin; "": none is written

	FleetSpec // for the kinds Fleet and Stall
}

// Work is the main function of a turn's process. It exchanges JSON messages, the first of which is
// the [Task].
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

// driver locks and unlocks keys that begin with prefix, for some time.
type driver func(length time.Duration, prefix string) (Result, error)

// measure warms up, says that it has, and measures after the next message.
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

// beginProfile begins a CPU profile, if the task wants profiles. suffix is for the file's name.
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

// drive has the workers lock and unlock for some time. What is under way at the end is given up.
func (t Task) drive(ctx context.Context, lock Lock, length time.Duration, prefix string) Result {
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

// newLock returns how a worker locks its next key.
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
