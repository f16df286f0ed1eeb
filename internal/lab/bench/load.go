package bench

import (
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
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
// keys; "sets:N", N of 100 keys together; "slots:N", a slot of a semaphore for N holders;
// "readers:N", all the same key, N % of the times as a reader.
type Keys string

// Parse returns the kind, and N. The kind of "N" is "any".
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
		return "", 0, errors.New("want distinct, one, a number of keys up to 1000000, sets:N up to 64, slots:N up to 1000, or readers:N with N from 1 to 100")
	}
	return kind, n, nil
}

// newLock returns how a worker locks these keys. worker is its number among those of all processes.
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
