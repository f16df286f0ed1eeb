package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Behind twemproxy, each subcommand either sees every shard or says that it cannot. The manual's
// permissions for Plain mode are enough for that.
func TestOperatorBehindTwemproxy(t *testing.T) {
	t.Parallel()
	for name, rules := range map[string]string{"all permissions": "+@all ~*", "few permissions": nodeerr.PlainACL + " ~*/import"} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			bed := start(t, testbed.Spec{Nodes: 2})
			setUser := []any{"ACL", "SETUSER", "default", "-@all", "resetkeys"}
			for _, rule := range strings.Fields(rules) {
				setUser = append(setUser, rule)
			}
			for _, n := range bed.Nodes() {
				ask(t, n, setUser...)
			}
			proxy := runTwemproxy(t, bed, "")
			s.exports = append(s.exports, "REDLOCK_ADDRS="+proxy, "REDLOCK_USER=", "REDLOCK_PASSWORD_FILE=")
			leases := lockOnEachShard(t, bed, proxy)

			s.wantOutput(s.exits(1, "redlock list --plain"), "proxy that shards keys")
			diagnosis := s.exits(0, "redlock doctor --plain")
			s.wantOutput(diagnosis, "proxy that shards keys")
			if strings.Contains(diagnosis, "Fenced") {
				t.Errorf("doctor recommends Fenced mode:\n%s", diagnosis)
			}
			for _, command := range []string{"doctor", "init", "list", "nodes", "status k", "unlock --force k"} {
				s.wantOutput(s.exits(1, "redlock "+command), "twemproxy")
			}

			for i, lease := range leases {
				s.wantOutput(s.exits(0, "redlock status --plain "+lease.Key()), "held by "+lease.Owner())
				s.wantOutput(s.exits(0, "redlock unlock --force --plain --max-ttl 30s "+lease.Key()), "revoked the lease")
				wantErr(t, lease.Extend(t.Context()), redlock.ErrLost)
				left := ask(t, bed.Nodes()[i], "PTTL", lease.Key()).(int64)
				if left > schema.RestartWait(redlock.DefaultMaxTTL).Milliseconds() {
					t.Errorf("%s stays locked for %d ms", lease.Key(), left)
				}
			}
		})
	}
}

// Whichever shard is down, a lock on the other one can be freed, and list does not report success.
func TestOperatorBesideFailedShard(t *testing.T) {
	t.Parallel()
	for down := range 2 {
		s := newSite(t)
		bed := start(t, testbed.Spec{Nodes: 2})
		proxy := runTwemproxy(t, bed, "")
		s.exports = append(s.exports, "REDLOCK_ADDRS="+proxy, "REDLOCK_USER=", "REDLOCK_PASSWORD_FILE=")
		leases := lockOnEachShard(t, bed, proxy)
		testutil.Must(t, bed.Nodes()[down].Kill(t.Context()))

		s.wantOutput(s.exits(1, "redlock list --plain"), "proxy that shards keys")
		s.wantOutput(s.exits(1, "redlock unlock --force --plain --max-ttl 30s "+leases[down].Key()), "Not freed")
		s.wantOutput(s.exits(0, "redlock unlock --force --plain --max-ttl 30s "+leases[1-down].Key()), "revoked the lease")
	}
}

// lockOnEachShard returns a lease with an expiry of a day for each of the bed's servers.
func lockOnEachShard(t *testing.T, bed *testbed.Bed, proxy string) (leases []*redlock.Lease) {
	l := plainLocker(t, &redis.UniversalOptions{Addrs: []string{proxy}}).WithExpiry(24 * time.Hour)
	for i := 0; len(leases) < len(bed.Nodes()); i++ {
		lease := lock(t, l, fmt.Sprint(i, "/import"))
		if ask(t, bed.Nodes()[len(leases)], "PTTL", lease.Key()).(int64) > 0 {
			leases = append(leases, lease)
		} else {
			unlock(t, lease)
		}
	}
	return leases
}
