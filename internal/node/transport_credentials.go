package node

import (
	"cmp"
	"context"
	"sync/atomic"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file handles the renewal of credentials by a StreamingCredentialsProvider.
//
// go-redis would authenticate the open connection on a goroutine of its own, and that goroutine would
// run the connection's hooks, which belong to the sender. So the link hides renewals from go-redis, and
// authenticates at the start of its next pipeline. This costs no round trip, which a holder on a slow
// link could not afford (R9).

// credentialWatcher stands between one go-redis client and the user's provider. It is safe for
// concurrent use.
type credentialWatcher struct {
	provider auth.StreamingCredentialsProvider
	current  atomic.Pointer[session] // of the open connection; nil if there is none
}

// session tracks the credentials of one connection.
type session struct {
	used   login                 // what the connection has authenticated with; belongs to the sender
	latest atomic.Pointer[login] // what the provider has announced since, if anything
}

type login struct{ username, password string }

func loginOf(credentials auth.Credentials) (l login) {
	l.username, l.password = credentials.BasicAuth()
	return l
}

// watchCredentials returns options for a new client, and the watcher of its credentials. Without a
// StreamingCredentialsProvider, it returns o and nil.
func watchCredentials(o *redis.Options) (*redis.Options, *credentialWatcher) {
	if o.StreamingCredentialsProvider == nil {
		return o, nil
	}

	watcher := &credentialWatcher{provider: o.StreamingCredentialsProvider}
	own := *o
	own.StreamingCredentialsProvider = watcher
	return &own, watcher
}

// Subscribe implements [auth.StreamingCredentialsProvider]. It never notifies go-redis's listener.
func (w *credentialWatcher) Subscribe(auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	s := &session{}
	credentials, unsubscribe, err := w.provider.Subscribe(s)
	if err != nil {
		return nil, nil, err
	}

	s.used = loginOf(credentials)
	w.current.Store(s)
	return credentials, func() error {
		w.current.CompareAndSwap(s, nil)
		if unsubscribe == nil {
			return nil
		}
		return unsubscribe()
	}, nil
}

// OnNext implements [auth.CredentialsListener].
func (s *session) OnNext(credentials auth.Credentials) { s.latest.Store(new(loginOf(credentials))) }

// OnError implements [auth.CredentialsListener]. The connection stays usable until its token expires.
// The next connection then gets the provider's error from Subscribe, or is refused by the server.
func (*session) OnError(error) {}

// outdatedSession returns the connection's session if there are new credentials, or nil. It compares them, because
// a provider may also announce the current ones to a new subscriber. w may be nil.
func (w *credentialWatcher) outdatedSession() *session {
	if w == nil {
		return nil
	}
	s := w.current.Load()
	if s == nil {
		return nil
	}
	if latest := s.latest.Load(); latest == nil || *latest == s.used {
		return nil
	}
	return s
}

// takeLogin returns the command that authenticates the connection with new credentials, or nil if there
// are none. The caller must send it, because they count as used from now on. w may be nil.
func (w *credentialWatcher) takeLogin(ctx context.Context) *redis.Cmd {
	s := w.outdatedSession()
	if s == nil {
		return nil
	}

	latest := s.latest.Load()
	s.used = *latest

	// The connection already uses RESP2. HELLO requires a username, even for the default user.
	return redis.NewCmd(ctx, "HELLO", 2, "AUTH", cmp.Or(latest.username, "default"), latest.password)
}

// confirmLogin reconnects if the server has rejected the command from [credentialWatcher.takeLogin].
// Either the server does not support HELLO, and the new connection authenticates without it, or the
// credentials are wrong, and the new connection reports that.
func (l *link) confirmLogin(login *redis.Cmd) {
	if nodeerr.IsServerError(login.Err()) {
		l.routineDial.Store(true) // Subscriptions stay open.
		l.reconnect()
	}
}
