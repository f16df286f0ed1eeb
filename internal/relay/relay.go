// Package relay connects clients to a server. It is the common part of the proxies that inject faults and delays.
package relay

import (
	"context"
	"io"
	"net"
	"sync"
)

// A Dialer connects to addr, as [net.Dialer.DialContext] does.
type Dialer = func(ctx context.Context, network, addr string) (net.Conn, error)

// A Flow is one direction of a connection. Client is either From or To.
type Flow struct{ Client, From, To net.Conn }

// Copy carries a flow unchanged until either end is closed, and then closes To.
func Copy(f Flow) {
	_, _ = io.Copy(f.To, f.From)
	_ = f.To.Close()
}

// Serve connects each client of listener to the server at addr, as [Join] does. It hangs up on a client if dial fails.
// Once the listener is closed or ctx is canceled, it waits for the connections and returns the listener's error.
func Serve(ctx context.Context, listener net.Listener, dial Dialer, addr string, carry func(Flow)) error {
	defer listener.Close()
	stop := context.AfterFunc(ctx, func() { _ = listener.Close() })
	defer stop()

	var all sync.WaitGroup
	defer all.Wait()
	for {
		client, err := listener.Accept()
		if err != nil {
			return err
		}
		all.Go(func() {
			server, err := dial(ctx, "tcp", addr)
			if err != nil {
				_ = client.Close()
				return
			}
			Join(ctx, client, server, carry)
		})
	}
}

// Join calls carry for both directions at once, and waits for them. Like [Copy], carry must see to it that To is
// closed, which ends the other direction. If ctx is canceled, Join closes both connections.
func Join(ctx context.Context, client, server net.Conn, carry func(Flow)) {
	stop := context.AfterFunc(ctx, func() {
		_ = client.Close()
		_ = server.Close()
	})
	defer stop()

	var replies sync.WaitGroup
	replies.Go(func() { carry(Flow{Client: client, From: server, To: client}) })
	carry(Flow{Client: client, From: client, To: server})
	replies.Wait()
}
