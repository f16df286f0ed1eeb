package redlock_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// A Detach that arrives after its lease has expired does not fail the other requests in its batch.
func TestLateDetachFailsAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, links := startNodes(t, 1).process(t, redlock.Config{NoRenew: true}, 0)
		ending := mustLock(t, l, "ending")
		time.Sleep(ending.Left() - 120*time.Millisecond)
		fresh := mustLock(t, l, "fresh")
		links[0].Slow(50*time.Millisecond, 0)
		go fresh.Extend(t.Context()) // Both Detaches wait for this exchange, and share the next one.
		time.AfterFunc(2*time.Millisecond, func() { _, _ = ending.Detach(t.Context()) })
		time.Sleep(time.Millisecond)
		if _, err := fresh.Detach(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
