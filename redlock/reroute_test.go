package redlock_test

import (
	"context"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A client that knows a node by an unlisted name switches to the listed one when the node restarts without
// its ID. The replies that slow nodes have in flight still count, or a lease could run out of time (R9).
func TestSwitchOfAddressCostsNoRoundTrip(t *testing.T) {
	const roundTrip = 1600 * time.Millisecond
	for name, call := range map[string]func(*testing.T, *redlock.Lease) error{
		"Extend": func(t *testing.T, lease *redlock.Lease) error { return lease.Extend(t.Context()) },
		"Detach": func(t *testing.T, lease *redlock.Lease) error {
			_, err := lease.Detach(t.Context())
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := testutil.Start(t, "abc")
				testutil.Must(t, testutil.Locker(t, redlock.Config{}, servers.Options("abc")...).Init(t.Context()))

				var dialed sync.Map
				dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
					dialed.Store(addr, true)
					return servers.Dial(ctx, network, addr)
				}
				l := testutil.Locker(t, redlock.Config{NoRenew: true}, testutil.Options("c.example:6379", dial))
				must(l.Check(t.Context()))
				lease := mustLock(t, l, "k")
				time.Sleep(time.Second) // Let the grant reach the third node.

				// Node c reports its data loss halfway through the round.
				delayAnswers([]*memory.Link{&servers['a'].Link, &servers['b'].Link}, roundTrip)
				servers['c'].Slow(0, roundTrip/4)
				servers['c'].Restart(true)

				began := time.Now()
				testutil.Must(t, call(t, lease))
				if took := time.Since(began); took > roundTrip*5/4 {
					t.Errorf("the call took %v, want one round trip of %v", took, roundTrip)
				}
				if _, ok := dialed.Load("c:6379"); !ok {
					t.Error("the client did not switch to the listed address")
				}
			})
		})
	}
}
