package fencing

import (
	"crypto/rand"
	"strconv"
	"sync"
	"time"
)

// This file lets Redis recognize a call that go-redis has resent because its reply was lost.
//
// Calls are numbered, and each runs in a lane that no other call is using. Redis remembers the last number of each
// lane, and refuses a call that is not above it. A key needs only as many lanes as this process has concurrent
// calls for it, which is usually one, so the memory in Redis does not depend on the rate of writes.

const (
	// resendLimit is how long after its start a call may still be resent.
	resendLimit = time.Minute
	// laneTTL is how long Redis remembers a lane's last call. It also covers a copy that is slow to arrive.
	laneTTL = 2 * resendLimit
)

// lanes assigns lanes to calls. It is safe for concurrent use.
type lanes struct {
	mu       sync.Mutex // guards the fields below
	owner    string     // random, so that no other process has the same lanes
	lastCall uint64
	busy     map[lane]bool
}

// processLanes is shared by all Scripts, so that they share a key's lanes.
var processLanes = newLanes()

func newLanes() *lanes { return &lanes{owner: rand.Text(), busy: make(map[lane]bool)} }

type lane struct {
	fenceKey string
	owner    string
	index    int
}

// key returns the Redis key that contains the number of the lane's last call.
func (l lane) key() string { return l.fenceKey + ":" + l.owner + "-" + strconv.Itoa(l.index) }

// enter returns the first free lane of a key, and the number of the call that now has it.
func (all *lanes) enter(fenceKey string) (_ lane, call uint64) {
	all.mu.Lock()
	defer all.mu.Unlock()

	l := lane{fenceKey: fenceKey, owner: all.owner}
	for all.busy[l] {
		l.index++
	}
	all.busy[l] = true
	all.lastCall++
	return l, all.lastCall
}

// leave frees a lane. If its call is only queued in a pipeline, a later call could overtake it, and it would be taken
// for a copy. All later calls then get new lanes. Only a wrapped pipeline does that to the process's lanes.
func (all *lanes) leave(l lane, isQueued bool) {
	all.mu.Lock()
	defer all.mu.Unlock()

	delete(all.busy, l)
	if isQueued {
		all.owner = rand.Text()
	}
}
