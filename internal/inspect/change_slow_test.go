package inspect

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Leases survive a change of the list on round trips of a twentieth of their TTL, as docs/safety.md says.
func TestChangeOnSlowLinks(t *testing.T) {
	const ttl = 10 * time.Second
	for _, next := range []string{"abd", "abcde", "def"} {
		t.Run(next, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abcdef")
				var link memory.Link
				to := all.options("abc")
				for _, o := range to {
					o.Dialer = link.Through(testutil.Servers(all).Dial)
				}
				l := testutil.Locker(t, redlock.Config{TTL: ttl, MaxTTL: ttl}, to...)
				testutil.Must(t, l.Init(t.Context()))

				var leases []*redlock.Lease
				for i := range 5 {
					leases = append(leases, testutil.Lock(t, l, fmt.Sprint("key", i)))
					time.Sleep(200 * time.Millisecond)
				}

				const roundTrip = ttl / 20
				link.Slow(roundTrip/2, 3*roundTrip) // Dialing takes as long as it does with TLS 1.2.
				settings := schema.Settings{MaxTTL: ttl}
				testutil.Must(t, all.operator(t, "abc", settings).Change(t.Context(), addrs(next), settings, func(Step) {}))
				time.Sleep(ttl)

				for _, lease := range leases {
					testutil.Must(t, lease.Err())
				}
			})
		})
	}
}
