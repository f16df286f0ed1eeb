package redlock_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// withTokens returns a locker that authenticates with tokens, and the client that it was created from.
func withTokens(t *testing.T, node *memory.Node, network *memory.Network, tokens *memory.Tokens, cfg redlock.Config) (*redlock.Locker, *redis.Client) {
	t.Cleanup(func() { time.Sleep(time.Minute) }) // go-redis reauthenticates the client's own connection.
	tokens.Renew("first")
	o := testutil.Options(node.Name, network.Dialer(func() *memory.Node { return node }))
	o.StreamingCredentialsProvider = tokens
	client := testutil.Client(t, o)
	l := must(redlock.NewUniversal(client, cfg))
	t.Cleanup(func() { _ = l.Close() })
	testutil.Must(t, l.Init(t.Context()))
	return l, client
}

// A renewed token is sent on the open connection, and fails no call even if AUTH is slow. A server that
// rejects the renewal gets a new connection.
func TestTokenRenewal(t *testing.T) {
	for _, rejects := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			node, network, tokens := startNodes(t, 1)[0], &memory.Network{}, &memory.Tokens{}
			var logins, log logBook
			node.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				switch isRenewal := c.ClientName != ""; {
				case cmd == "HELLO" && isRenewal && rejects:
					c.WriteError("ERR unknown command 'hello'")
				case cmd == "HELLO":
					c.ClientName = "known"
					fmt.Fprint(&logins, args[len(args)-1], " ")
					c.WriteLen(0)
				case cmd == "AUTH":
					time.Sleep(700 * time.Millisecond)
					c.WriteOK()
				default:
					return node.Answer(c, cmd, args...)
				}
				return true
			})
			l, client := withTokens(t, node, network, tokens, redlock.Config{Logger: log.logger()})
			held := mustLock(t, l, "held")
			time.Sleep(time.Minute)
			dials := network.Dials()
			for _, token := range []string{"second", "third"} {
				tokens.Renew(token)
				for range 50 {
					mustUnlock(t, must(l.TryLock(t.Context(), "k")))
					time.Sleep(100 * time.Millisecond)
				}
			}
			mustUnlock(t, held)
			if got := logins.String(); !strings.HasSuffix(got, "first second third ") || log.String() != "" {
				t.Errorf("got the logins %q and the log %q", got, log.String())
			}
			if reconnected := network.Dials() > dials; reconnected != rejects {
				t.Errorf("reconnected: %t, want %t", reconnected, rejects)
			}
			testutil.Must(t, l.Close())
			testutil.Must(t, client.Close())
			if left := tokens.Subscribers(); left > 0 {
				t.Errorf("%d listeners are left after Close", left)
			}
		})
	}
}

// R9: a lease survives slow round trips, even if the token is renewed meanwhile.
func TestTokenRenewalOnASlowLinkKeepsTheLease(t *testing.T) {
	for _, rtt := range []time.Duration{700 * time.Millisecond, time.Second, 1500 * time.Millisecond} {
		inPhases(t, 10, 3*time.Second, func(t *testing.T, phase time.Duration) {
			node, network, tokens := startNodes(t, 1)[0], &memory.Network{}, &memory.Tokens{}
			node.AcceptAnyLogin()
			l, _ := withTokens(t, node, network, tokens, redlock.Config{Logger: silent})
			lease := mustLock(t, l, "k")
			network.SetRTT(rtt)
			time.Sleep(10*time.Second + phase)
			tokens.Renew("second")
			if time.Sleep(15 * time.Second); lease.Err() != nil {
				t.Errorf("round trips of %v, phase %v: %v", rtt, phase, lease.Err())
			}
		})
	}
}
