package memory

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
)

// Dialer is the type of redis.Options.Dialer.
type Dialer = func(ctx context.Context, network, addr string) (net.Conn, error)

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
		go join(far, server) // until either end is closed
		return near, nil
	}
}

// Relay proxies connections from listener to the server at addr, connecting with dial and applying
// the link's faults and delays. It returns the listener's error after the listener and all
// connections have been closed.
func (l *Link) Relay(listener net.Listener, dial Dialer, addr string) error {
	var all sync.WaitGroup
	defer all.Wait()
	for {
		client, err := listener.Accept()
		if err != nil {
			return err
		}
		all.Go(func() {
			server, err := l.Through(dial)(context.Background(), "tcp", addr)
			if err != nil {
				_ = client.Close()
				return
			}
			join(client, server)
		})
	}
}

// join copies data between two connections in both directions. When either one is closed, it closes
// the other.
func join(one, other net.Conn) {
	var all sync.WaitGroup
	for _, way := range [][2]net.Conn{{one, other}, {other, one}} {
		all.Go(func() {
			_, _ = io.Copy(way[0], way[1])
			_ = way[0].Close()
		})
	}
	all.Wait()
}
