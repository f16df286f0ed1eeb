package access

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

// selfSigned returns a new certificate for 127.0.0.1, and a pool that trusts it.
func selfSigned(t *testing.T, validFor time.Duration) ([]tls.Certificate, *x509.CertPool) {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, NotAfter: time.Now().Add(validFor)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	leaf, _ := x509.ParseCertificate(der)
	pool := x509.NewCertPool()
	pool.AddCert(leaf)
	return []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private, Leaf: leaf}}, pool
}

// serveHandshakes starts a server that closes each connection after its handshake.
func serveHandshakes(t *testing.T, config *tls.Config) (addr string) {
	listener, err := tls.Listen("tcp", "127.0.0.1:0", config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for c, err := listener.Accept(); err == nil; c, err = listener.Accept() {
			_, _ = c.(*tls.Conn).Handshake(), c.Close()
		}
	}()
	return listener.Addr().String()
}

func TestSessionResumption(t *testing.T) {
	own, trusted := selfSigned(t, time.Hour)
	renewed, otherCA := selfSigned(t, time.Hour)
	expired, _ := selfSigned(t, -time.Hour)
	expired[0].Leaf = nil // It is optional.
	revoked := errors.New("revoked")
	for _, c := range []struct {
		name    string
		prepare func(client, server *tls.Config)
		change  func(client *tls.Config) // before the second connection
		want    string
	}{
		{name: "default", want: "resumed"},
		{name: "renewed certificate", want: "full", change: func(c *tls.Config) { c.Certificates = renewed }},
		{name: "expired certificate", want: "full", prepare: func(c, s *tls.Config) {
			c.Certificates, s.Time = expired, func() time.Time { return time.Now().Add(-2 * time.Hour) }
		}},
		{name: "replaced CA", want: "failed", change: func(c *tls.Config) { c.RootCAs = otherCA }},
		{name: "own cache", want: "full", change: func(c *tls.Config) { c.ClientSessionCache = tls.NewLRUClientSessionCache(1) }},
		{name: "disabled", want: "full", change: func(c *tls.Config) { c.SessionTicketsDisabled = true }},
		{name: "GetClientCertificate", want: "full", change: func(c *tls.Config) {
			c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &renewed[0], nil }
		}},
		{name: "VerifyPeerCertificate", want: "failed", change: func(c *tls.Config) {
			c.VerifyPeerCertificate = func([][]byte, [][]*x509.Certificate) error { return revoked }
		}},
		{name: "VerifyConnection", want: "failed", change: func(c *tls.Config) {
			c.VerifyConnection = func(tls.ConnectionState) error { return revoked }
		}},
		{name: "server fails to resume", want: "full", prepare: func(_, s *tls.Config) {
			s.UnwrapSession = func(ticket []byte, _ tls.ConnectionState) (*tls.SessionState, error) {
				if len(ticket) == 0 {
					return nil, nil
				}
				return nil, revoked
			}
		}},
	} {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			client := &tls.Config{RootCAs: trusted, Certificates: own}
			server := &tls.Config{Certificates: own, ClientAuth: tls.RequireAnyClientCert, MaxVersion: version}
			if c.prepare != nil {
				c.prepare(client, server)
			}
			ctx := WithRoute(t.Context(), new(Route), time.Minute)
			connect := func(addr string) string {
				opened, err := Open(ctx, &redis.Options{TLSConfig: client}, "tcp", addr, 0)
				if err != nil {
					return "failed"
				}
				defer opened.Close()
				if _, _ = io.ReadAll(opened); opened.(*tls.Conn).ConnectionState().DidResume {
					return "resumed"
				}
				return "full"
			}
			// The second server has the same name, and must not displace the first one's session.
			addr, other := serveHandshakes(t, server.Clone()), serveHandshakes(t, server.Clone())
			if connect(addr) != "full" || connect(other) != "full" || client.ClientSessionCache != nil {
				t.Fatalf("%s: a first connection failed, or modified the configuration", c.name)
			}
			if c.change != nil {
				c.change(client)
			}
			if got := connect(addr); got != c.want {
				t.Errorf("%s with %s: got a %s handshake, want a %s one", c.name, tls.VersionName(version), got, c.want)
			}
		}
	}
}

// The connect limit ends a custom Dialer's wait for TCP, long before its context would.
func TestConnectLimitOfACustomDialer(t *testing.T) {
	ctx, cancel := context.WithTimeout(WithRoute(t.Context(), new(Route), 300*time.Millisecond), time.Minute)
	defer cancel()
	stuck := net.Dialer{ControlContext: func(ctx context.Context, _, _ string, _ syscall.RawConn) error {
		<-ctx.Done()
		return ctx.Err()
	}}
	own, _ := selfSigned(t, time.Hour)
	_, err := Open(ctx, &redis.Options{Dialer: stuck.DialContext}, "tcp", serveHandshakes(t, &tls.Config{Certificates: own}), 0)
	if failed, ok := errors.AsType[*net.OpError](err); !ok || !failed.Timeout() || ctx.Err() != nil {
		t.Errorf("got %v, want an early dial timeout", err)
	}
}
