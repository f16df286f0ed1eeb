package redlock_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file has the scene for tests of Plain locks whose expiry is much longer than their TTL.

const longExpiry = 15 * time.Minute

// longScene is a process whose locks have a long expiry. Its faults affect all nodes.
type longScene struct {
	*testing.T
	nodes  site
	locker *redlock.Locker
	paths  []*bufferingPath
}

func withLongExpiry(t *testing.T, test func(s longScene)) {
	for _, count := range []int{1, 3} {
		withLongExpiryOn(t, count, test)
	}
}

func withLongExpiryOn(t *testing.T, count int, test func(s longScene)) {
	inEachSetup(t, setupsOf(redlock.Plain, count), func(t *testing.T, setup lockSetup) {
		nodes := startNodes(t, setup.nodes)
		l, paths := nodes.bufferedProcess(t)
		test(longScene{t, nodes, l.WithExpiry(longExpiry), paths})
	})
}

// failFor begins a fault that ends after d.
func (s longScene) failFor(fault memory.Fault, d time.Duration) {
	for _, n := range s.nodes {
		n.SetFault(fault)
		time.AfterFunc(d, func() { n.SetFault(memory.Healthy) })
	}
}

func (s longScene) holdUp(d time.Duration) {
	for _, p := range s.paths {
		p.holdUp(d)
	}
}

// leaveToExpire leaves count locks to expire, and returns the last of them.
func (s longScene) leaveToExpire(count int) (last *redlock.Lease) {
	for i := range count {
		last = testutil.Lock(s, s.locker, fmt.Sprint("reminder/", i))
	}
	return last
}

// wantKeyFor checks how much longer a majority of the nodes keeps the key "k".
func (s longScene) wantKeyFor(least, most time.Duration) {
	s.Helper()
	var wrong []time.Duration
	for _, n := range s.nodes {
		left := testutil.Client(s, testutil.Options(n.Name, n.Connect)).PTTL(s.Context(), "k").Val()
		if max(left, 0) < least || left > most {
			wrong = append(wrong, left)
		}
	}
	if len(wrong) > len(s.nodes)/2 {
		s.Errorf("the key expires in %v, want %v to %v", wrong, least, most)
	}
}
