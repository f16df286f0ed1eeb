package benchrun

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

// driveAtRandom starts calls at random times, as the requests of a service arrive, so that they
// overlap. Each locks and unlocks a new key. The latencies cover only the lock.
func (t Task) driveAtRandom(ctx context.Context, lock Lock, length time.Duration, prefix string) Result {
	var mu sync.Mutex // guards r
	var r Result
	call := func(key string) {
		began := time.Now()
		lease, err := lock(ctx, key)
		took := time.Since(began)
		if err == nil {
			err = lease.Unlock(ctx)
		}
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			r.Add(Result{Failed: 1, FirstError: err.Error()})
			return
		}
		r.Locks, r.Latencies = r.Locks+1, append(r.Latencies, took)
	}
	cpu, allocations := usage(func() {
		var calls sync.WaitGroup
		defer calls.Wait()
		arrivals, begin := rand.New(rand.NewPCG(1, 2)), time.Now() // Every client gets the same arrivals.
		for number, due := 0, time.Duration(0); due < length; number++ {
			time.Sleep(due - time.Since(begin))
			calls.Go(func() { call(fmt.Sprint(prefix, "/", number)) })
			due += time.Duration(arrivals.ExpFloat64() * float64(time.Second) / float64(t.Rate))
		}
	})
	r.CPU, r.Allocations, r.Length = cpu, allocations, length
	return r
}
