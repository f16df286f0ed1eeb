package node

import (
	"slices"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file chooses the queued requests that are sent early; see early.go.

// mayGoEarly reports whether r is the first try of an ordinary grant or release, or of the write-back of
// a long expiry.
func (r *Request) mayGoEarly() bool {
	// Grants and write-backs have a script only in Fenced mode.
	acquiresPlainLock := r.script == nil && (r.Op == protocol.Grant || r.Op == protocol.WriteBack)
	isOrdinary := r.fastPath || acquiresPlainLock

	// chooseEarlyLocked checks only a request's first key for conflicts, and a claim also writes the turn key.
	return isOrdinary && !r.sentBefore && !r.AfterGrants && len(r.owner.keys) == 1 && r.owner.plain().claim == nil
}

// copyEarly returns the queued requests that may be sent early and are wanted, and marks them as sent before.
// batch is the batch in flight, and limit the longest queue allowed. wake signals the next such request. It
// is nil if nothing more may go early.
func (q *requestQueue) copyEarly(batch []pending, limit int, isWanted func(*Request) bool) (early []pending, wake <-chan struct{}) {
	q.mu.Lock()
	defer q.mu.Unlock()

	// An early reply is wasted unless the very next batch contains its request.
	needsProbe := q.down != nil || len(q.retries) > 0
	if q.closed || needsProbe || q.waitingLocked() > limit {
		return nil, nil
	}
	q.watched = true

	chosen := q.chooseEarlyLocked(batch, isWanted)
	for place := range q.placesLocked {
		if r := *place; chosen[r.owner.keys[0]] == r {
			own := *r // The nodes share r.
			own.sentBefore = true
			*place = &own
			early = append(early, pending{Request: &own})
		}
	}
	return early, q.wake
}

// chooseEarlyLocked returns the requests to send early, by key.
func (q *requestQueue) chooseEarlyLocked(batch []pending, isWanted func(*Request) bool) map[string]*Request {
	chosen := make(map[string]*Request)
	for place := range q.placesLocked {
		if r := *place; r.mayGoEarly() && isWanted(r) {
			chosen[r.owner.keys[0]] = r
		}
	}
	if len(chosen) == 0 {
		return nil
	}

	// A request must wait for its batch if any other unfinished request has the same key (R4).
	holdBackOthers := func(r *Request) {
		for _, key := range r.owner.keys {
			if chosen[key] != r {
				delete(chosen, key)
			}
		}
	}
	for i := range batch {
		if !batch[i].delivered {
			holdBackOthers(batch[i].Request)
		}
	}
	for place := range q.placesLocked {
		holdBackOthers(*place)
	}
	return chosen
}

// placesLocked yields the list element of each request that is waiting for a batch.
func (q *requestQueue) placesLocked(yield func(**Request) bool) {
	for _, list := range [...][]*Request{q.highPriority, q.lowPriority} {
		for i := range list {
			if !yield(&list[i]) {
				return
			}
		}
	}
}

// markUnsent records that the early copy of a release had no effect, if the release is still queued. If the
// next copy does not find the key, the holder then learns that it had lost its lock.
func (q *requestQueue) markUnsent(release *Request) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if slices.Contains(q.highPriority, release) {
		release.sentBefore = false
	}
}
