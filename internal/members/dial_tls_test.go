package members

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
)

// A stored address is dialed without the failover client's Dialer, and so without any TLS that only that Dialer adds.
func TestTLSInAFailoverClientsDialer(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	addr := listener.Addr().String()

	for hasTLS, want := range map[bool]error{false: nil, true: errTLSInDialer} {
		dialMaster := func(context.Context, string, string) (net.Conn, error) {
			c, err := net.Dial("tcp", addr)
			if hasTLS && err == nil {
				c = tls.Client(c, &tls.Config{ServerName: "master"})
			}
			return c, err
		}
		g := &Group{cfg: Config{Timeout: time.Minute}}
		dial := func(o *redis.Options) error {
			c, err := g.dial(t.Context(), o, "tcp", o.Addr)
			if err == nil {
				_ = c.Close()
			}
			return err
		}

		failover := &redis.Options{Addr: access.FailoverAddr, Dialer: dialMaster}
		if err := dial(failover); err != nil {
			t.Fatalf("with TLS %t: dialing the master = %v, want nil", hasTLS, err)
		}
		if err := dial(withAddr(failover, addr)); !errors.Is(err, want) {
			t.Errorf("with TLS %t: dialing a stored address = %v, want %v", hasTLS, err, want)
		}
	}
}
