package redlock_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9/auth"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// tokenProvider is a StreamingCredentialsProvider that also announces the current token to each new
// subscriber.
type tokenProvider struct {
	mu        sync.Mutex
	token     auth.Credentials
	listeners map[auth.CredentialsListener]bool
}

func (p *tokenProvider) Subscribe(l auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.listeners[l] = true
	l.OnNext(p.token)
	return p.token, func() error {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.listeners, l)
		return nil
	}, nil
}

func (p *tokenProvider) renew(token string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.token = auth.NewBasicCredentials("app", token)
	for l := range p.listeners {
		l.OnNext(p.token)
	}
}

// Each renewal of a token costs the sender one new connection, and a slow AUTH fails no call.
func TestTokenRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := testutil.Start(t, "a")
		testutil.Must(t, testutil.Locker(t, redlock.Config{}, servers.Options("a")...).Init(t.Context()))
		var logins logBook
		servers['a'].Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			switch cmd {
			case "HELLO":
				fmt.Fprint(&logins, args[len(args)-1], " ")
				c.WriteLen(0)
			case "AUTH":
				time.Sleep(700 * time.Millisecond)
				c.WriteOK()
			default:
				return servers['a'].Answer(c, cmd, args...)
			}
			return true
		})
		provider := &tokenProvider{listeners: make(map[auth.CredentialsListener]bool)}
		provider.renew("first")
		o := servers.Options("a")[0]
		o.StreamingCredentialsProvider = provider
		var log logBook
		l := testutil.Locker(t, redlock.Config{Logger: log.logger()}, o)
		held := mustLock(t, l, "held")
		for _, token := range []string{"second", "third"} {
			provider.renew(token)
			for range 50 {
				lease, err := l.TryLock(t.Context(), "k")
				testutil.Must(t, err)
				mustUnlock(t, lease)
				time.Sleep(100 * time.Millisecond)
			}
		}
		mustUnlock(t, held)
		testutil.Must(t, l.Close())
		if got := logins.String(); !strings.HasSuffix(got, "first second third ") || log.String() != "" {
			t.Errorf("got the logins %q and the log %q", got, log.String())
		}
		if len(provider.listeners) > 0 {
			t.Errorf("%d listeners are left after Close", len(provider.listeners))
		}
	})
}
