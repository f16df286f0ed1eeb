package memory

import (
	"context"
	"errors"
	"net"

	"github.com/quorumlock/quorumlock/internal/relay"
)

// Dialer is the type of redis.Options.Dialer.
type Dialer = relay.Dialer

// Through returns a Dialer that connects with dialServer and applies the link's faults and delays to
// the connection.
func (l *Link) Through(dialServer Dialer) Dialer {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		server, err := dialServer(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		near, far, err := dial(ctx, l)
		if err != nil {
			return nil, errors.Join(err, server.Close())
		}
		go relay.Join(context.Background(), far, server, relay.Copy) // until either end is closed
		return near, nil
	}
}

// Relay proxies connections from listener to the server at addr, connecting with dial and applying
// the link's faults and delays. It returns the listener's error after the listener and all
// connections have been closed.
func (l *Link) Relay(listener net.Listener, dial Dialer, addr string) error {
	return relay.Serve(context.Background(), listener, l.Through(dial), addr, relay.Copy)
}
