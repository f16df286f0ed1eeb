package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests that leases and jobs end neither too early nor too late.

// A node that refused a renewal and got the key back in the same round no longer counts against the
// lease when another node refuses (R9).
func TestRefusalIsForgottenAfterARegrant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		synctest.Wait()
		nodes[0].Del("k")
		nodes[1].SetFault(memory.Hung)
		time.Sleep(4500 * time.Millisecond) // The first renewal has succeeded on a retry.
		nodes[1].Del("k")
		nodes[1].SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		mustUnlock(t, lease)
	})
}

// A locker drops its references to a finished lease, even one that had its own timer.
func TestEndedLeasesAreCollected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _ := startNodes(t, 1).process(t, redlock.Config{}, 0)
		var ended []weak.Pointer[redlock.Lease]
		for i := range 50 {
			lease := mustLock(t, l, fmt.Sprint(i))
			time.Sleep(time.Second)
			mustUnlock(t, lease)
			ended = append(ended, weak.Make(lease))
		}
		time.Sleep(time.Minute)
		runtime.GC()
		kept := 0
		for _, lease := range ended {
			if lease.Value() != nil {
				kept++
			}
		}
		if kept > len(ended)/2 { // Reused buffers may still refer to the last few.
			t.Errorf("%d of %d leases are still in memory", kept, len(ended))
		}
	})
}

// A finished job counts as done for its full duration, even on a node whose clock runs fast (A1).
func TestEndedJobOnAFastClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 1)
		nodes[0].SetRate(1.15)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		job := func(context.Context) error { return nil }
		if err := l.Once(t.Context(), "k", time.Minute, job); err != nil {
			t.Fatal(err)
		}
		time.Sleep(59 * time.Second)
		if err := l.Once(t.Context(), "k", time.Minute, job); !errors.Is(err, redlock.ErrHeld) {
			t.Errorf("59 s after a job of a minute: got %v, want ErrHeld", err)
		}
	})
}
