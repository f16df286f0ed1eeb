package workload

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A lease is renewed and then expires while its client is blocked. The record shows when it really expired.
func TestRenewalsAreRecordedDuringACall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := testutil.Server(t, "a:6379")
		l := testutil.Locker(t, redlock.Config{}, testutil.Options(n.Name, n.Connect))
		testutil.Must(t, l.Init(t.Context()))
		began := time.Now()
		client := &Client{Now: func() time.Duration { return time.Since(began) }}
		h := &Holding{Lease: testutil.Lock(t, l, "k"), client: client}

		_ = h.TrustDuring(func() error {
			time.Sleep(h.Lease.TTL() / 2)
			n.SetFault(memory.Hung)
			<-h.Lease.Done()
			return nil
		})

		if expired := client.Now(); h.Attempt.Trusted != expired {
			t.Errorf("the lease was trusted until %v, but expired at %v", h.Attempt.Trusted, expired)
		}
	})
}
