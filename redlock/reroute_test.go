package redlock_test

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// lockThroughAlias locks "k" on the servers a, b and c, from a client that knows c by an unlisted name. If c
// restarts without its ID, the client switches to the listed name, and switched is canceled.
func lockThroughAlias(t *testing.T, servers testutil.Servers, cfg redlock.Config) (lease *redlock.Lease, switched context.Context) {
	testutil.Must(t, testutil.Locker(t, cfg, servers.Options("abc")...).Init(t.Context()))

	switched, reportSwitch := context.WithCancel(t.Context())
	t.Cleanup(reportSwitch)
	dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
		if addr == "c:6379" {
			reportSwitch()
		}
		return servers.Dial(ctx, network, addr)
	}

	l := testutil.Locker(t, cfg, testutil.Options("c.example:6379", dial))
	must(l.Check(t.Context()))
	lease = mustLock(t, l, "k")
	time.Sleep(100 * time.Millisecond) // Let the grant reach the third node.
	return lease, switched
}

// The replies that slow nodes have in flight still count after a switch, or a lease could run out of time (R9).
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
				lease, switched := lockThroughAlias(t, servers, redlock.Config{NoRenew: true})

				// Node c reports its data loss while the other replies are in flight.
				delayAnswers([]*memory.Link{&servers['a'].Link, &servers['b'].Link}, roundTrip)
				servers['c'].Slow(0, roundTrip/4)
				servers['c'].Restart(true)

				began := time.Now()
				testutil.Must(t, call(t, lease))
				if took := time.Since(began); took > roundTrip*5/4 {
					t.Errorf("the call took %v, want one round trip of %v", took, roundTrip)
				}
				if switched.Err() == nil {
					t.Error("the client did not switch to the listed address")
				}
			})
		})
	}
}

// If the switch comes between two renewals, the refusals of the new node soon count toward a loss.
func TestLossIsNoticedAfterASwitchOfAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := testutil.Start(t, "abc")
		lease, switched := lockThroughAlias(t, servers, redlock.Config{})

		// The other nodes decide the renewal before c reports its data loss.
		servers['c'].Slow(time.Millisecond, 0)
		servers['c'].Restart(true)
		<-switched.Done()
		time.Sleep(300 * time.Millisecond)

		// Nodes a and c decide the release.
		servers['b'].Slow(5*time.Millisecond, 0)
		for _, s := range servers {
			s.Execute([]string{"DEL", "k"})
		}
		if err := lease.Unlock(t.Context()); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("got %v for a key that no node has, want ErrLost", err)
		}
	})
}
