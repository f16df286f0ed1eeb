package main

import (
	"context"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// network lets replicas reach each other's handlers by name, without sockets.
type network map[string]http.Handler

func (n network) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	n[r.URL.Host].ServeHTTP(w, r.Clone(r.Context()))
	return w.Result(), nil
}

// Either replica accepts a tenant's orders, and numbering continues after the owner leaves. The test
// uses in-memory nodes and a fake clock, so it runs in milliseconds.
func TestOrdersFollowTheOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		replicas := network{}
		db := database{list: filepath.Join(t.TempDir(), "tenants"), dir: t.TempDir()}

		start := func(name string) (leave func()) {
			s, err := newService(nodes.Locker(redlock.Config{Name: name}), db, 0)
			must(t, err)
			s.client.Transport = replicas
			replicas[name] = s.routes()

			ctx, cancel := context.WithCancel(t.Context())
			var running sync.WaitGroup
			running.Go(func() { _ = s.spreader.Run(ctx) })
			t.Cleanup(running.Wait)
			time.Sleep(3 * time.Second)
			return func() {
				cancel()
				running.Wait()
			}
		}
		expect := func(method, url string, status int, body string) {
			t.Helper()
			w := httptest.NewRecorder()
			r := httptest.NewRequest(method, url, nil)
			replicas[r.URL.Host].ServeHTTP(w, r)
			if w.Code != status || !strings.Contains(w.Body.String(), body) {
				t.Errorf("%s: got %d %q, want %d %q", url, w.Code, w.Body, status, body)
			}
		}

		leaveA := start("a")
		expect("GET", "http://a/ready", 503, "no key list yet")
		must(t, os.WriteFile(db.list, []byte("ada\n"), 0o600))
		expect("POST", "http://a/tenants/ada/orders", 200, "1")
		start("b")
		expect("GET", "http://b/ready", 200, "")
		expect("POST", "http://b/tenants/ada/orders", 200, "2")
		leaveA()
		expect("POST", "http://a/tenants/ada/orders", 200, "3")
		expect("POST", "http://b/tenants/nobody/orders", 503, "")
	})
}

// A request that times out while the owner is being looked up has recorded nothing, so the client is
// told to retry.
func TestTimeoutDuringALookup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		s, err := newService(nodes.Locker(redlock.Config{Name: "a"}), database{}, 0)
		must(t, err)
		nodes.Slow(10*time.Millisecond, 0, 1, 2)
		for timeout := time.Duration(0); timeout < 200*time.Millisecond; timeout += time.Millisecond {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			w := httptest.NewRecorder()
			s.routes().ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", "http://a/tenants/ada/orders", nil))
			cancel()
			if w.Code != http.StatusServiceUnavailable {
				t.Fatalf("timeout %v: got %d %q, want 503", timeout, w.Code, w.Body)
			}
		}
	})
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
