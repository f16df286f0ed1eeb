package benchrun

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

const (
	// healthyPercent is the share of calls that succeed, or of holders with a lease, in a healthy fleet.
	healthyPercent = 95
	// prompt is the longest that a call may take, from when it was due, to count as a success.
	prompt = time.Second
	// RecoveryLimit is how long a fleet may take to recover before the run gives up.
	RecoveryLimit = 40 * time.Second
)

// Recovery describes how a fleet recovered after its servers stalled.
type Recovery struct {
	// Seconds counts from the end of the stall to the end of the first second from which the fleet
	// stayed healthy. It is 0 if that did not happen within [RecoveryLimit].
	Seconds    int
	Percents   []int // the fleet's health in each second after the stall
	Lost       int   // number of leases that holders lost
	Handshakes int   // number of TLS handshakes started since the stall began
}

// gauge returns the health of a fleet, in percent, for the second that ends at the given time. It
// blocks until that is known.
type gauge func(end time.Time) int

// workStall starts a fleet and sends a message once it is healthy. The next message says that the
// servers have resumed after a stall, and the reply is a [Recovery].
func (t Task) workStall(ctx context.Context, in *json.Decoder, out *json.Encoder) error {
	fleet, err := t.openFleet(ctx)
	if err != nil {
		return err
	}
	var lost atomic.Int64
	var health gauge
	var steady time.Duration // how long the fleet must stay healthy for every process to be tested
	if t.Holders {
		// A lease from before the stall may look valid for up to a TTL without being renewed.
		health, steady = t.startHolders(ctx, fleet, &lost), t.TTL
	} else {
		health, steady = t.startCallers(ctx, fleet), t.Period
	}
	if before := watch(health, time.Second); before.Seconds == 0 {
		return fmt.Errorf("the fleet is unhealthy even before the stall, so the machine is too busy: %v%%", before.Percents)
	}
	before := handshakes.Load()
	if err := errors.Join(out.Encode("warm"), in.Decode(new(string))); err != nil {
		return err
	}
	r := watch(health, steady)
	r.Lost, r.Handshakes = int(lost.Load()), int(handshakes.Load()-before)
	return out.Encode(r)
}

// watch reads the gauge once a second until the fleet has been healthy for the time steady, or can
// no longer recover within the limit.
func watch(health gauge, steady time.Duration) Recovery {
	var r Recovery
	start, lastBad := time.Now(), 0
	for second := 1; time.Duration(lastBad)*time.Second < RecoveryLimit; second++ {
		percent := health(start.Add(time.Duration(second) * time.Second))
		r.Percents = append(r.Percents, percent)
		if percent < healthyPercent {
			lastBad = second
		} else if time.Duration(second-lastBad)*time.Second >= steady {
			r.Seconds = lastBad + 1
			break
		}
	}
	return r
}

// startCallers has each process lock once per period. Health is the share of the calls due in a
// second that succeeded promptly, so a call that a blocked process skipped counts as a failure.
func (t Task) startCallers(ctx context.Context, fleet []Lock) gauge {
	var mu sync.Mutex                  // guards succeeded
	succeeded := map[int][]time.Time{} // for each process, the due times of its successful calls
	start := time.Now()
	for i, lock := range fleet {
		go t.lockRepeatedly(ctx, lock, i, start, func(c call) {
			if c.err == nil && c.ended.Sub(c.due) <= prompt {
				mu.Lock()
				defer mu.Unlock()
				succeeded[i] = append(succeeded[i], c.due)
			}
		})
	}
	return func(end time.Time) int {
		time.Sleep(time.Until(end.Add(prompt)))
		mu.Lock()
		defer mu.Unlock()
		due, good := 0, 0
		for i := range fleet {
			for at := start.Add(t.offset(i)); at.Before(end); at = at.Add(t.Period) {
				if end.Sub(at) <= time.Second {
					due++
					if slices.ContainsFunc(succeeded[i], at.Equal) {
						good++
					}
				}
			}
		}
		if due == 0 {
			return 100
		}
		return 100 * good / due
	}
}

// startHolders has each process hold a lease, and lock again when it loses it. Health is the share
// of processes with a valid lease.
func (t Task) startHolders(ctx context.Context, fleet []Lock, lost *atomic.Int64) gauge {
	validUntil := make([]atomic.Int64, len(fleet)) // Unix nanoseconds
	for i, lock := range fleet {
		go func() {
			// Spread the renewals over their interval, as in a fleet that has run for a while.
			time.Sleep(t.TTL / 3 * time.Duration(i) / time.Duration(len(fleet)))
			for ctx.Err() == nil {
				if lease, err := lock(ctx, ownKey(i)); err == nil {
					t.holdUntilLost(ctx, lease, &validUntil[i])
					lost.Add(1)
					_ = lease.Unlock(ctx)
				}
			}
		}()
	}
	return func(end time.Time) int {
		time.Sleep(time.Until(end))
		holding, now := 0, time.Now().UnixNano()
		for i := range validUntil {
			if validUntil[i].Load() > now {
				holding++
			}
		}
		return 100 * holding / len(fleet)
	}
}

// holdUntilLost keeps validUntil up to date until the lease is lost. redsync does not renew leases,
// so this does it every third of the TTL, and retries after a failure while the lease is valid.
func (t Task) holdUntilLost(ctx context.Context, lease load.Lease, validUntil *atomic.Int64) {
	switch lease := lease.(type) {
	case ourLease:
		validUntil.Store(math.MaxInt64)
		<-lease.Done()
		validUntil.Store(0)
	case redsyncLease:
		for pause := t.TTL / 3; ; {
			until := lease.mutex.Until()
			validUntil.Store(until.UnixNano())
			time.Sleep(min(pause, time.Until(until)))
			pause = t.TTL / 3
			if renewed, _ := lease.mutex.ExtendContext(ctx); !renewed {
				pause = t.TTL / 30
			}
			if time.Now().After(until) {
				return
			}
		}
	}
}
