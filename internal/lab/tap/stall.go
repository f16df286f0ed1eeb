package tap

import (
	"context"
	"time"
)

// This file delays a release, to create an interval in which no client is working under a key. The
// holder has finished its work, and its rivals cannot acquire the key yet.

// longestStall is half the library's default NodeTimeout, so that requests that are queued behind a
// stalled release still succeed.
const longestStall = 250 * time.Millisecond

// stall is a call to [Tap.StallRelease] that is waiting for a release.
type stall struct {
	key   string
	began chan struct{} // has a capacity of 1
}

// StallRelease blocks until a holder of key begins to release it, and reports false if ctx is done
// first. That release then reaches the nodes up to 250 ms late, but well before the key expires.
func (t *Tap) StallRelease(ctx context.Context, key string) bool {
	s := &stall{key, make(chan struct{}, 1)}
	t.mu.Lock()
	t.stalls[s] = true
	t.mu.Unlock()
	select {
	case <-s.began:
		return true
	case <-ctx.Done():
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.stalls, s)
	return len(s.began) > 0
}

// delayOf returns how long an admitted request must wait before it is forwarded.
func (t *Tap) delayOf(r *request) (delay time.Duration) {
	if r == nil || !r.releases {
		return 0
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range r.keys {
		for _, c := range t.ledger.claims[key] {
			if !c.isHold() || c.Client != r.client || !r.deletes && !r.names(c.owner) {
				continue
			}
			// The first of a release's requests decides for all nodes. Later, a majority may be free already.
			if c.releaseDue.IsZero() {
				c.releaseDue = r.sent
				if !c.ended() && t.beginStalls(c.Key) {
					c.releaseDue = r.sent.Add(min(longestStall, c.Until.Sub(r.sent)/4))
				}
			}
			delay = max(delay, c.releaseDue.Sub(r.sent))
		}
	}
	return delay
}

// beginStalls wakes the calls that are waiting for a release of key, and reports whether there were any.
// t.mu must be held.
func (t *Tap) beginStalls(key string) (found bool) {
	for s := range t.stalls {
		if s.key == key {
			s.began <- struct{}{}
			delete(t.stalls, s)
			found = true
		}
	}
	return found
}
