package node_test

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// An abandoned connection must not deliver its requests later (R4). One that is merely slow, or is
// closed with the node, keeps them.
func TestAbandonedConnectionDiscardsUnsentData(t *testing.T) {
	withFarNodes(t, func(t *testing.T, n *farNode) {
		o := ownerOf("k")
		<-n.grant(o)
		n.server.Slow(time.Second, 2*time.Second)
		<-n.send(o.Extend(20 * time.Second))
		n.server.Slow(farTrip/2, 0)
		time.Sleep(2 * time.Second)

		n.onWrite.Store(new(func([]byte) bool { return false }))
		answers := n.send(o.Extend(20 * time.Second))
		n.onWrite.Store(nil)
		if got := <-answers; got.Vote != protocol.Granted {
			t.Errorf("got %+v", got)
		}

		n.server.SetFault(memory.Hung)
		n.release(o)
		time.Sleep(2 * time.Second)
		hurry := make(chan struct{})
		close(hurry)
		_ = n.Close(t.Context(), hurry)
		if got := n.discards.Load(); got != 1 {
			t.Errorf("%d connections discarded their data, want 1", got)
		}
	})
}
