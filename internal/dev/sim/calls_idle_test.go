package sim

import (
	"context"
	"fmt"
	"math"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/workload"
)

// This file contains the episodes that compare an idle process after a few leases with the same
// process after many.

// idleCost is the resource usage of an idle process.
type idleCost struct {
	bytes     uintptr // memory reachable from its locker
	allocated uint64  // bytes the simulation allocates in ten seconds, a proxy for background work
}

// idleAfterLeases checks that leases of all kinds leave nothing behind once their keys have expired.
func (e *episode) idleAfterLeases() {
	few, many := e.compareIdle(func(c *workload.Client, key string) {
		call := workload.Call{Strategy: workload.Draw(c.Random, e.plain), Keys: []string{key, key + "+"}}
		if call.Strategy.Locks != workload.TwoKeys {
			call.Keys = call.Keys[:1]
		}
		if call.Strategy.Locks == workload.Slot {
			call.Strategy = pick(c.Random, workload.ByTicket, workload.Once(time.Second))
		}
		call.Use = func(h *workload.Holding) { h.Keep(context.Background(), exponential(c.Random, 300*time.Millisecond)) }
		_ = c.Lock(context.Background(), call)
	})
	// Buffers grow to fit the largest batch, and may still refer to its requests.
	const slack = 32 << 10
	if many.bytes > few.bytes+slack {
		e.broken("an idle process holds %d KB after a few leases, and %d KB after many", few.bytes>>10, many.bytes>>10)
	}
	e.expectSameWork(few, many)
}

// idleAfterTickets checks the cost of unlocked tickets. Their releases stay queued for a node that is
// down, because it may keep their keys for a day, but they must cause no additional work.
func (e *episode) idleAfterTickets() {
	e.expectSameWork(e.compareIdle(func(c *workload.Client, key string) {
		_ = c.Lock(context.Background(), workload.Call{Strategy: workload.Lock, Keys: []string{key}, Release: func(h *workload.Holding) {
			if ticket, err := h.Detach(context.Background(), 24*time.Hour); err == nil {
				_, _ = c.Locker.UnlockTicket(context.Background(), ticket)
			}
		}})
	}))
}

func (e *episode) expectSameWork(few, many idleCost) {
	if many.allocated > 3*few.allocated+64<<10 {
		e.broken("in ten idle seconds, a process allocates %d KB after a few leases, and %d KB after many", few.allocated>>10, many.allocated>>10)
	}
}

// compareIdle calls use for a few keys, and then for ten times as many, with the same concurrency.
// It returns the cost of idling after each.
func (e *episode) compareIdle(use func(c *workload.Client, key string)) (few, many idleCost) {
	const goroutines = 12
	round := func(keys int) idleCost {
		var all sync.WaitGroup
		for i := range goroutines {
			c := e.subject.caller(i+1, e.random(e.r.Uint64()))
			all.Go(func() {
				for n := range keys {
					use(c, fmt.Sprint(e.key, "/", keys, "/", i, "/", n))
				}
			})
		}
		all.Wait()
		return e.idle()
	}
	return round(1), round(10)
}

// idle waits until all leases have expired, and measures the subject.
func (e *episode) idle() idleCost {
	time.Sleep(2*e.maxTTL + settled)
	cost := idleCost{allocated: math.MaxUint64}
	for range 3 { // The minimum ignores one-time events, such as closing an idle connection.
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		time.Sleep(10 * time.Second)
		synctest.Wait()
		runtime.ReadMemStats(&after)
		cost.allocated = min(cost.allocated, after.TotalAlloc-before.TotalAlloc)
	}
	cost.bytes = heapWalk{}.below(reflect.ValueOf(e.subject.locker))
	return cost
}

// heapWalk sums the memory reachable from a value, and holds the set of addresses already counted.
// The total heap size is not usable, because it includes the nodes and the history. The walk cannot
// look inside closures, channels or timers. No other goroutine may run during the walk.
type heapWalk map[uintptr]bool

// below returns the number of bytes reachable from v, excluding v itself.
func (seen heapWalk) below(v reflect.Value) (bytes uintptr) {
	switch v.Kind() {
	case reflect.String:
		return uintptr(v.Len())
	case reflect.Interface:
		return seen.below(v.Elem())
	case reflect.Pointer:
		if seen.isNew(v) {
			return v.Type().Elem().Size() + seen.below(v.Elem())
		}
	case reflect.Slice:
		if seen.isNew(v) {
			v = v.Slice(0, v.Cap())
			return uintptr(v.Len())*v.Type().Elem().Size() + seen.belowElements(v)
		}
	case reflect.Array:
		return seen.belowElements(v)
	case reflect.Map:
		if seen.isNew(v) {
			for entry := v.MapRange(); entry.Next(); {
				bytes += v.Type().Key().Size() + v.Type().Elem().Size() + seen.below(entry.Key()) + seen.below(entry.Value())
			}
		}
	case reflect.Struct:
		return seen.belowFields(v)
	}
	return bytes
}

func (seen heapWalk) isNew(v reflect.Value) bool {
	isNew := !v.IsNil() && !seen[v.Pointer()]
	seen[v.Pointer()] = true
	return isNew
}

func (seen heapWalk) belowElements(v reflect.Value) (bytes uintptr) {
	if isScalar := v.Type().Elem().Kind() < reflect.Array; isScalar {
		return 0
	}
	for i := range v.Len() {
		bytes += seen.below(v.Index(i))
	}
	return bytes
}

func (seen heapWalk) belowFields(v reflect.Value) (bytes uintptr) {
	t := v.Type()
	switch path := t.PkgPath(); {
	case strings.HasSuffix(path, "/sim"), strings.HasSuffix(path, "/memory"): // Stop at the process's sockets.
		return 0
	case strings.HasSuffix(path, "/v9/push"), t.Name() == "givenClient":
		// Both lead to the caller's own clients, which open a connection when their keys are first checked.
		return 0
	case path == "sync/atomic" && strings.HasPrefix(t.Name(), "Pointer["): // Its first field is a [0]*T.
		return seen.below(reflect.NewAt(t.Field(0).Type.Elem().Elem(), v.FieldByName("v").UnsafePointer()))
	}
	for i := range v.NumField() {
		bytes += seen.below(v.Field(i))
	}
	return bytes
}
