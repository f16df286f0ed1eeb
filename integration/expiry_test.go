package main

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// BenchmarkLocksLeftToExpire measures what 100,000 Plain locks cost while they wait for their expiry, and
// with the shorter expiry, how much memory is still in use afterwards:
//
//	go test ./integration -run '^$' -bench LocksLeftToExpire -benchtime 1x
func BenchmarkLocksLeftToExpire(b *testing.B) {
	for _, expiry := range []time.Duration{time.Hour, 30 * time.Second} {
		b.Run(expiry.String(), func(b *testing.B) { leaveToExpire(b, expiry) })
	}
}

func leaveToExpire(b *testing.B, expiry time.Duration) {
	const locks, idle = 100_000, 10 * time.Second
	var requests atomic.Int64
	observer := &redlock.Observer{Answered: func(_ context.Context, a redlock.Answer) {
		if a.Node == 0 {
			requests.Add(1)
		}
	}}
	locker := dial(b, start(b, testbed.Spec{Nodes: 3}).Addrs(), redlock.Config{Mode: redlock.Plain, Observer: observer})

	before := liveHeap()
	b.ResetTimer()
	lockDistinctKeys(b, locker.WithExpiry(expiry), locks)
	b.StopTimer()
	expired := time.After(expiry + time.Second)

	time.Sleep(time.Second) // The slowest node may still be catching up.
	requests.Store(0)
	time.Sleep(idle)
	b.ReportMetric(float64(requests.Load())/idle.Seconds(), "renewals/s/node")
	b.ReportMetric((liveHeap()-before)/1e6, "MB-held")

	if expiry < time.Minute {
		<-expired
		b.ReportMetric((liveHeap()-before)/1e6, "MB-after-expiry")
	}
}

// lockDistinctKeys locks count keys from 100 goroutines, and unlocks none of them.
func lockDistinctKeys(b *testing.B, locker *redlock.Locker, count int) {
	const goroutines = 100
	var all sync.WaitGroup
	for first := range goroutines {
		all.Go(func() {
			for i := first; i < count; i += goroutines {
				if _, err := locker.Lock(b.Context(), fmt.Sprint("reminder/", i)); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
}

// liveHeap returns the size of all reachable objects in bytes.
func liveHeap() float64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc)
}
