package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/redlock"
)

// Load describes the work that the client processes generate.
type Load struct {
	Processes  int           `json:"processes"`
	Workers    int           `json:"workers"`                     // goroutines per process, each locking and unlocking in a loop
	OnDemand   bool          `json:"workers_on_demand,omitempty"` // Workers is only a limit; requires Rate
	Keys       Keys          `json:"keys"`
	Rate       float64       `json:"rate,omitempty"` // total locks per second, or 0 for no limit
	Hold       time.Duration `json:"hold"`
	Duration   time.Duration `json:"duration"`
	TTL        time.Duration `json:"ttl"`
	MaxTTL     time.Duration `json:"max_ttl"`
	Deployment string        `json:"deployment,omitempty"`
	Plain      bool          `json:"plain"`
	// Leases is the number of long-lived leases that each process holds, to detect whether the load
	// causes any to be lost.
	Leases int `json:"leases,omitempty"`
}

// MaxWorkers is the default limit for the workers that each process starts to sustain a rate. It bounds
// the memory that an outage or an impossible rate takes.
const MaxWorkers = 10_000

// interval is the time between two points of a chart.
func (l *Load) interval() time.Duration { return max(100*time.Millisecond, l.Duration/100) }

// Keys selects what the workers lock:
//
//	distinct   a separate key for each worker
//	one        the same key
//	N          one of N keys, chosen at random
//	sets:N     N of 100 keys at once
//	slots:N    a slot of a semaphore with N slots
//	readers:N  the same key, with a read lock N% of the time
type Keys string

// Parse returns the kind of keys and the number N. A bare number has the kind "any".
func (k Keys) Parse() (kind string, n int, err error) {
	if k == "distinct" || k == "one" {
		return string(k), 1, nil
	}

	kind, number, _ := strings.Cut(string(k), ":")
	var limit int
	switch kind {
	case "sets":
		limit = 64
	case "slots":
		limit = 1000
	case "readers":
		limit = 100
	default:
		kind = "any"
		number = string(k)
		limit = 1_000_000
	}

	n, err = strconv.Atoi(number)
	if err != nil || n < 1 || n > limit {
		return "", 0, errors.New("want distinct, one, a number of keys (up to 1000000), sets:N (up to 64), slots:N (up to 1000) or readers:N (a percentage from 1 to 100)")
	}
	return kind, n, nil
}

// describe explains the keys in words, for reports.
func (k Keys) describe() string {
	switch kind, n, _ := k.Parse(); {
	case kind == "distinct":
		return "a separate key for each worker"
	case kind == "sets":
		return fmt.Sprintf("%d of 100 keys at once, chosen at random", n)
	case kind == "slots":
		return "a shared semaphore with " + report.Count(n, "slot")
	case kind == "readers":
		return fmt.Sprintf("one shared key, %d%% read locks", n)
	case n > 1:
		return "one of " + report.Count(n, "key") + ", chosen at random"
	}
	return "one key shared by all workers"
}

// newLock returns a worker's lock function. Workers are numbered across all processes.
func (k Keys) newLock(locker *redlock.Locker, prefix string, worker int) load.Lock {
	kind, n, _ := k.Parse()
	random := rand.New(rand.NewPCG(uint64(worker), 0))
	key := func(number int) string { return prefix + strconv.Itoa(number) }
	semaphore := locker.Semaphore(prefix+"semaphore", n)

	return func(ctx context.Context) (load.Lease, error) {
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
		case "readers":
			if random.IntN(100) < n {
				return locker.RLock(ctx, key(0))
			}
			return locker.Lock(ctx, key(0))
		default:
			return locker.Lock(ctx, key(random.IntN(n)))
		}
	}
}
