package spread

import (
	"context"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// rateLimiter limits the rate at which its callers proceed. It is safe for concurrent use.
type rateLimiter struct {
	mu       sync.Mutex
	interval time.Duration // guarded by mu; average time between callers
	next     time.Time     // guarded by mu; when the next caller may proceed
}

// burstWindow is how far ahead of schedule a caller may proceed. The requests in a burst fit into one
// batch per node, which is cheaper than one round trip per caller.
const burstWindow = 20 * time.Millisecond

func (r *rateLimiter) setInterval(interval time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.interval = interval
}

// wait blocks until the caller may proceed. It returns false if ctx is done.
func (r *rateLimiter) wait(ctx context.Context) bool {
	r.mu.Lock()
	now := time.Now()
	early := max(0, r.next.Sub(now))
	r.next = now.Add(early + r.interval)
	r.mu.Unlock()
	if early < burstWindow {
		return ctx.Err() == nil
	}
	return timing.Sleep(ctx, early)
}
