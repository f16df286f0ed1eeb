package bench

import (
	"context"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file records restart waits. They explain why throughput can stay low after a fault has ended.

// waitCheckInterval is the time between two checks for restart waits.
const waitCheckInterval = 200 * time.Millisecond

// RestartWait is a period in which a node responded, but refused new locks.
type RestartWait struct {
	Node int     `json:"node"`   // counted from 0, as in a fault
	From float64 `json:"from_s"` // since the measurement started
	To   float64 `json:"to_s"`   // may be after the end of the run
}

// watchWaits records the nodes' restart waits until ctx is done.
func (r *run) watchWaits(ctx context.Context, locker *redlock.Locker) {
	for ctx.Err() == nil {
		at := r.result.secondsAt(time.Now()) // Check can block on another node long after this one has replied.
		health, _ := locker.Check(ctx)       // Nodes report their waits even without a quorum.
		r.mu.Lock()
		for i, n := range health.Nodes {
			if n.Wait > 0 {
				r.result.addWait(RestartWait{Node: i, From: at, To: at + n.Wait.Seconds()})
			}
		}
		r.mu.Unlock()
		timing.Sleep(ctx, waitCheckInterval)
	}
}

// addWait records a restart wait, or updates the end of one that was still in progress.
func (r *Result) addWait(w RestartWait) {
	if i := slices.IndexFunc(r.RestartWaits, func(known RestartWait) bool { return known.Node == w.Node && w.From <= known.To }); i >= 0 {
		r.RestartWaits[i].To = w.To
	} else {
		r.RestartWaits = append(r.RestartWaits, w)
	}
}
