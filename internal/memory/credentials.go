package memory

import (
	"sync"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9/auth"
)

// Tokens is an [auth.StreamingCredentialsProvider] whose token can be rotated by a test. It also
// announces the current token to each new subscriber, as some real providers do. Call [Tokens.Renew]
// before using it. It is safe for concurrent use.
type Tokens struct {
	mu        sync.Mutex // guards the fields below
	token     auth.Credentials
	listeners map[auth.CredentialsListener]bool
}

// Subscribe implements [auth.StreamingCredentialsProvider].
func (p *Tokens) Subscribe(l auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.listeners == nil {
		p.listeners = make(map[auth.CredentialsListener]bool)
	}
	p.listeners[l] = true
	l.OnNext(p.token)
	return p.token, func() error {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.listeners, l)
		return nil
	}, nil
}

// Renew replaces the token and notifies all subscribers.
func (p *Tokens) Renew(token string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.token = auth.NewBasicCredentials("app", token)
	for l := range p.listeners {
		l.OnNext(p.token)
	}
}

// Subscribers returns the number of subscriptions that have not been canceled.
func (p *Tokens) Subscribers() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.listeners)
}

// AcceptAnyLogin makes the node accept every username and password. It replaces the node's hook.
func (n *Node) AcceptAnyLogin() {
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		switch cmd {
		case "HELLO":
			c.WriteLen(0)
		case "AUTH":
			c.WriteOK()
		default:
			return n.Answer(c, cmd, args...)
		}

		n.meter.commands.Add(1)
		return true
	})
}
