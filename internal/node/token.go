package node

import (
	"sync/atomic"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"
)

// This file handles the renewal of credentials by a StreamingCredentialsProvider.
//
// go-redis would send AUTH on the open connection from a goroutine of its own. That goroutine would run
// the connection's hooks, which belong to the sender, and a slow AUTH would mark the node as down. So the
// transport hides renewals from go-redis, and opens a new connection before its next batch.

// tokenWatcher stands between one go-redis client and the user's provider. It is safe for concurrent use.
type tokenWatcher struct {
	provider auth.StreamingCredentialsProvider
	current  atomic.Pointer[session] // of the latest connection; nil before the first
}

// session tracks the credentials of one connection.
type session struct {
	used   login                 // what the connection has authenticated with
	latest atomic.Pointer[login] // what the provider has announced since, if anything
}

type login struct{ username, password string }

func loginOf(credentials auth.Credentials) (l login) {
	l.username, l.password = credentials.BasicAuth()
	return l
}

// watchToken returns options for a new client, and the watcher of its credentials. Without a
// StreamingCredentialsProvider, it returns o and nil.
func watchToken(o *redis.Options) (*redis.Options, *tokenWatcher) {
	if o.StreamingCredentialsProvider == nil {
		return o, nil
	}
	watcher, own := &tokenWatcher{provider: o.StreamingCredentialsProvider}, *o
	own.StreamingCredentialsProvider = watcher
	return &own, watcher
}

// Subscribe implements [auth.StreamingCredentialsProvider]. It never notifies go-redis's listener.
func (w *tokenWatcher) Subscribe(auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	s := &session{}
	credentials, unsubscribe, err := w.provider.Subscribe(s)
	if err == nil {
		s.used = loginOf(credentials)
		w.current.Store(s)
	}
	return credentials, unsubscribe, err
}

// OnNext implements [auth.CredentialsListener].
func (s *session) OnNext(credentials auth.Credentials) { s.latest.Store(new(loginOf(credentials))) }

// OnError implements [auth.CredentialsListener]. The connection stays usable until its token expires.
// The next connection then gets the provider's error from Subscribe, or is refused by the server.
func (*session) OnError(error) {}

// isRenewed reports whether the connection's credentials have been replaced. It compares them, because a
// provider may also announce the current ones to a new subscriber.
func (w *tokenWatcher) isRenewed() bool {
	if w == nil {
		return false
	}
	s := w.current.Load()
	if s == nil {
		return false
	}
	latest := s.latest.Load()
	return latest != nil && *latest != s.used
}

// followToken closes the connection if its credentials have been replaced.
func (t *transport) followToken() {
	if t.token.isRenewed() {
		t.routineDial.Store(true) // Subscriptions stay open.
		t.reconnect()
	}
}
