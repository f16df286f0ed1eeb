package load

import (
	"context"
	"errors"
	"go/build"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// slowLease is a lease that takes this long to unlock.
type slowLease time.Duration

func (d slowLease) Unlock(context.Context) error {
	time.Sleep(time.Duration(d))
	return nil
}

// run lets one worker lock for a second. It returns the cycles, and the calls still pending at the end.
func run(t *testing.T, spec Spec, lock Lock) (cycles []Cycle, waiting []time.Duration) {
	spec.Workers = 1
	spec.NewLock = func(int) Lock { return lock }
	spec.Record = func(c Cycle) { cycles = append(cycles, c) }
	g := New(t.Context(), spec)
	g.Schedule(time.Now(), time.Now().Add(time.Second))
	time.Sleep(2 * time.Second)
	waiting = g.Waiting()
	g.Stop()
	return cycles, waiting
}

// The hold time counts toward neither latency, and no cycle starts after the end.
func TestCycles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cycles, waiting := run(t, Spec{Hold: 70 * time.Millisecond}, func(context.Context) (Lease, error) {
			time.Sleep(20 * time.Millisecond)
			return slowLease(10 * time.Millisecond), nil
		})
		if len(cycles) != 10 || len(waiting) != 0 {
			t.Fatalf("got %d cycles, and %v waiting", len(cycles), waiting)
		}
		for _, c := range cycles {
			if !c.Locked || c.Lock != 20*time.Millisecond || c.Unlock != 10*time.Millisecond {
				t.Errorf("got %+v", c)
			}
		}
	})
}

// A late worker measures latency from the time its cycle was due.
func TestLateWorker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		due := func(cycle int) time.Duration { return time.Duration(cycle) * 250 * time.Millisecond }
		cycles, _ := run(t, Spec{Due: due}, func(context.Context) (Lease, error) {
			time.Sleep(300 * time.Millisecond)
			return slowLease(0), nil
		})
		var got []int64
		for _, c := range cycles {
			got = append(got, c.Lock.Milliseconds())
		}
		if want := []int64{300, 350, 400, 450}; !slices.Equal(got, want) {
			t.Errorf("got %v ms, want %v", got, want)
		}
	})
}

// Holds and due times both use SleepUntil.
func TestSleepUntil(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex // guards slept
		var slept []int64
		began := time.Now()
		run(t, Spec{
			Hold: time.Millisecond,
			Due:  func(cycle int) time.Duration { return time.Duration(cycle) * 500 * time.Millisecond },
			SleepUntil: func(_ context.Context, until time.Time) {
				mu.Lock()
				slept = append(slept, until.Sub(began).Milliseconds())
				mu.Unlock()
				time.Sleep(time.Until(until))
			},
		}, func(context.Context) (Lease, error) { return slowLease(0), nil })
		slices.Sort(slept)
		if want := []int64{1, 500, 501, 1000}; !slices.Equal(slept, want) {
			t.Errorf("slept until %v ms, want %v", slept, want)
		}
	})
}

// A call that never gets its lock is reported as waiting, and is recorded as abandoned.
func TestAbandonedCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cycles, waiting := run(t, Spec{}, func(ctx context.Context) (Lease, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		if len(cycles) != 1 || !cycles[0].Abandoned || !slices.Equal(waiting, []time.Duration{2 * time.Second}) {
			t.Errorf("got %+v, and %v waiting", cycles, waiting)
		}
	})
}

// A worker pauses after each error.
func TestErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refused := errors.New("refused")
		cycles, _ := run(t, Spec{}, func(context.Context) (Lease, error) { return nil, refused })
		if c := cycles[0]; len(cycles) != 100 || c.Locked || c.Abandoned || c.Err != refused {
			t.Errorf("got %d cycles, the first %+v", len(cycles), c)
		}
	})
}

// The package compiles with other revisions of the library, because it needs only their timing.Sleep.
func TestImports(t *testing.T) {
	p, err := build.ImportDir(".", 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range p.Imports {
		if strings.Contains(path, ".") && !strings.HasSuffix(path, "/internal/timing") {
			t.Errorf("got an import of %s", path)
		}
	}
}
