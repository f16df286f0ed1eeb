package redlock_test

import (
	"runtime"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// Lockers on clients that live on leave no memory behind.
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
			if i == 0 { // has made what is made once
				before = heap()
			}
		}
		time.Sleep(time.Minute) // timers of what has ended go
		if grown := heap() - before; grown > 2<<20 {
			t.Errorf("100 lockers left %d KB", grown>>10)
		}
	})
}

// heap returns how many bytes are in use.
func heap() int64 {
	runtime.GC()
	runtime.GC() // what the first one has moved out of pools
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}
