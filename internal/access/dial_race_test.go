package access

import (
	"context"
	"crypto/tls"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

// While a server is slow to answer a handshake, its second address gets none. That address is still used if the
// first handshake fails.
func TestOneHandshakePerServer(t *testing.T) {
	const covered, uncovered = "example.com", "uncovered.test" // by httptest's certificate
	for first, want := range map[string]int32{covered: 1, uncovered: 2} {
		var handshakes atomic.Int32
		hasBegun := make(chan struct{})
		isHedged := make(chan struct{})
		server := httptest.NewUnstartedServer(nil)
		server.TLS = &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			if handshakes.Add(1) == 1 {
				close(hasBegun)
				<-isHedged
				time.Sleep(50 * time.Millisecond) // No event shows that a handshake is not coming.
			}
			return nil, nil
		}}
		server.StartTLS()
		defer server.Close()

		conn, errs := DialInOrder(t.Context(), []string{"own", "alias"}, 0, func(ctx context.Context, addr string) (net.Conn, error) {
			config := server.Client().Transport.(*http.Transport).TLSClientConfig.Clone()
			config.ServerName = first
			if addr == "alias" {
				config.ServerName = covered
				<-hasBegun
				close(isHedged)
			}
			return Open(ctx, &redis.Options{TLSConfig: config}, "tcp", server.Listener.Addr().String(), 0)
		})
		if conn == nil {
			t.Fatalf("%s: %v", first, errs)
		}
		_ = conn.Close()

		if got := handshakes.Load(); got != want {
			t.Errorf("%s: got %d handshakes, want %d", first, got, want)
		}
	}
}

// A router that chooses by SNI leads a node's first name to a server that hangs. The second name overtakes it.
func TestSecondNameBehindARouter(t *testing.T) {
	const hung, working = "hung.example.com", "example.com"
	hasBegun := make(chan struct{})
	router := httptest.NewUnstartedServer(nil)
	router.TLS = &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if hello.ServerName == hung {
			hasBegun <- struct{}{}
			<-t.Context().Done()
		}
		return nil, nil
	}}
	router.Config.ErrorLog = log.New(io.Discard, "", 0)
	router.StartTLS()
	t.Cleanup(router.Close)

	ctx := OvertakeAfter(t.Context(), 0)
	giveUp := make(chan context.CancelFunc, 1)
	conn, errs := DialInOrder(ctx, []string{hung, working}, 0, func(ctx context.Context, name string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		if name == hung {
			giveUp <- cancel
		} else {
			<-hasBegun
			defer (<-giveUp)()
		}

		config := router.Client().Transport.(*http.Transport).TLSClientConfig.Clone()
		config.ServerName = name
		return Open(ctx, &redis.Options{TLSConfig: config}, "tcp", router.Listener.Addr().String(), 0)
	})
	if conn == nil {
		t.Fatal(errs)
	}
	_ = conn.Close()
}
