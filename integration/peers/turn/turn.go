// Package turn puts one client under load, by the generator of redlock bench.
//
// It is compiled with earlier revisions of the library, too. So of this project it imports only the
// packages redlock and load.
package turn

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"runtime"
	"time"

	"github.com/redis/go-redis/v9/logging"

	"github.com/quorumlock/quorumlock/internal/bench/load"
)

// Task is one turn: a client under load, in a process of its own.
type Task struct {
	Client  string
	Addrs   []string
	Workers int
	OneKey  bool          // otherwise each lock has a new key
	Hold    time.Duration // how long a lock is held
	TTL     time.Duration // of leases; 0: the client's default
	Leases  int           // that are held before and during the load
	Warm    time.Duration // load before measuring
	For     time.Duration
}

// Work is the main function of a turn's process. It exchanges JSON messages: it reads a [Task],
// says when the warm-up is over, measures after the next message, and writes the [Result].
func Work(ctx context.Context, input io.Reader, output io.Writer) error {
	in := json.NewDecoder(input)
	out := json.NewEncoder(output)
	var t Task
	if err := in.Decode(&t); err != nil {
		return err
	}
	logging.Disable() // go-redis writes a line for each failed connection
	lock, err := Open(ctx, t)
	if err != nil {
		return err
	}
	countLost, err := t.Keep(ctx, lock)
	if err != nil {
		return err
	}
	warm := t.drive(ctx, lock, t.Warm, "warm")
	if err := errors.Join(out.Encode("warm"), in.Decode(new(string))); err != nil {
		return err
	}
	runtime.GC()
	r := t.drive(ctx, lock, t.For, "bench")
	r.Figures["lost"] = float64(countLost())
	r.Figures["all locks"] += warm.Figures["all locks"]
	return out.Encode(r)
}

// drive has the workers lock and unlock for some time. What is under way at the end is given up.
func (t Task) drive(ctx context.Context, lock Lock, length time.Duration, prefix string) Result {
	m := &meter{}
	workers := load.New(ctx, load.Spec{
		Workers: t.Workers,
		NewLock: func(worker int) load.Lock { return t.newLock(lock, prefix, worker) },
		Hold:    t.Hold,
		Record:  m.record,
	})
	cpu := load.ProcessorTime()
	allocations := load.Allocations()
	begin := time.Now()
	m.end = begin.Add(length)
	workers.Schedule(begin, m.end)
	time.Sleep(length)
	cpu = load.ProcessorTime() - cpu
	allocations = load.Allocations() - allocations
	workers.Stop()
	return m.result(length, cpu, allocations)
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
