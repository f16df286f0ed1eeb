package redlock_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// While one of three nodes hangs, a lease survives a renewal that fails on another node (R9).
func TestFailedExtendBesideAHungNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		synctest.Wait() // All nodes have the key.
		nodes[0].SetFault(memory.Hung)
		nodes[1].SetFault(memory.Cut)
		time.Sleep(4 * time.Second) // The first renewal has started.
		nodes[1].SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		mustUnlock(t, lease)
	})
}

// While one node of three hangs, a node that has missed the grant gets the key, and counts (R9).
func TestMissedGrantBesideAHungNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, _ := nodes.process(t, redlock.Config{}, 0)
		nodes[1].SetFault(memory.Cut)
		lease := mustLock(t, l, "k")
		synctest.Wait() // The grant has failed on that node.
		nodes[1].SetFault(memory.Healthy)
		nodes[0].SetFault(memory.Hung)
		time.Sleep(time.Minute)
		mustUnlock(t, lease)
	})
}

// The retries for a node that is down do not discard the late replies of a slow node (R9).
func TestSlowNodeBesideADeadNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		l, links := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, l, "k")
		synctest.Wait()
		nodes[0].SetFault(memory.Cut)
		delayAnswers(links[1:2], 2*time.Second)
		time.Sleep(time.Minute)
		mustUnlock(t, lease)
	})
}
