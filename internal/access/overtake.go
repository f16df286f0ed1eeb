package access

import (
	"context"
	"time"
)

// LongestQueue is the longest queue of handshakes at a server that leases are guaranteed to survive.
const LongestQueue = 6 * time.Second

// OvertakeAt returns when a dial that began at the given time stops waiting for the handshake of an earlier address.
// The limit spans the dials along ctx's route, because those of subscriptions and health checks give up sooner.
func OvertakeAt(ctx context.Context, began time.Time) time.Time {
	r := routeOf(ctx)
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.waitingSince.IsZero() {
		r.waitingSince = began
	}
	return r.waitingSince.Add(LongestQueue)
}

// RecordInTurn records that a dial has succeeded without overtaking another, so that the next wait starts over.
func RecordInTurn(ctx context.Context) {
	r := routeOf(ctx)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waitingSince = time.Time{}
}
