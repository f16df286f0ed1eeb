package redlock_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A server answers after a long hang, and then closes the connection. The client reconnects promptly.
func TestReconnectsAfterAHangAndAHangUp(t *testing.T) {
	inFakeTimeAndBothModes(t, "9s", func(t *testing.T, cfg redlock.Config) {
		node := newRemoteSite(t, 1).servers[0]
		node.Slow(time.Millisecond/2, 0)
		l := testutil.Locker(t, cfg, testutil.Options(node.Name, node.Connect))
		mustLock(t, l, "a")

		node.SetFault(memory.Hung)
		time.Sleep(9 * time.Second)
		node.SetFault(memory.Healthy)
		time.Sleep(20 * time.Millisecond)
		node.Reset()

		mustLock(t, l.WithMaxWait(2*time.Second), "b")
	})
}

// A lease survives round trips that exceed NodeTimeout only slightly, while new locks are tried (R9).
func TestLeaseSurvivesTripsJustAboveTheTimeout(t *testing.T) {
	for _, ms := range []time.Duration{490, 501, 505, 509, 510, 511, 520} {
		trip := ms * time.Millisecond
		inFakeTimeAndBothModes(t, trip.String(), func(t *testing.T, cfg redlock.Config) {
			l, paths := newRemoteSite(t, 1).process(cfg, 200*time.Microsecond)
			lease := mustLock(t, l.WithTTL(6*time.Second), "held")

			paths[0].SetRTT(trip)
			for i := range 20 {
				other, _ := l.TryLock(t.Context(), fmt.Sprint("other/", i))
				_ = other.Unlock(t.Context())
				time.Sleep(300 * time.Millisecond)
			}
			testutil.Must(t, lease.Err())
		})
	}
}
