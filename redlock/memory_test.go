package redlock_test

import (
	"runtime"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// Closed lockers leak no memory, even if their clients stay open.
func TestMemoryStaysFlat(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		nodes.Locker(redlock.Config{}) // marks the nodes as new
		clients, before := nodes.Clients(), int64(0)
		for i := range 101 {
			l, err := redlock.New(clients, redlock.Config{})
			if err != nil {
				t.Fatal(err)
			}
			mustLock(t, l, "k")
			if err := l.Close(); err != nil {
				t.Error(err)
			}
			if i == 0 { // one-time allocations are done
				before = heap()
			}
		}
		time.Sleep(time.Minute) // let the remaining timers expire
		if grown := heap() - before; grown > 2<<20 {
			t.Errorf("100 lockers left %d KB", grown>>10)
		}
	})
}

// heap returns the number of live heap bytes.
func heap() int64 {
	runtime.GC()
	runtime.GC() // the first collection only moves pooled items to the victim cache
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}
