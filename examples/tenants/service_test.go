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

// deployment runs replicas of the service on in-memory nodes. It must be created in a synctest bubble.
type deployment struct {
	t        *testing.T
	nodes    *redlocktest.Nodes
	replicas network
	db       database
}

func newDeployment(t *testing.T) *deployment {
	db := database{list: filepath.Join(t.TempDir(), "tenants"), dir: t.TempDir()}
	return &deployment{t: t, nodes: redlocktest.Start(t, 3), replicas: network{}, db: db}
}

// instance is one running replica.
type instance struct {
	*service
	locker *redlock.Locker
	leave  func()
}

func (d *deployment) start(name string) instance {
	locker := d.nodes.Locker(redlock.Config{Name: name})
	s, err := newService(locker, d.db, 0)
	must(d.t, err)
	s.client.Transport = d.replicas
	d.replicas[name] = s.routes()

	ctx, cancel := context.WithCancel(d.t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = s.spreader.Run(ctx) })
	d.t.Cleanup(running.Wait)
	time.Sleep(3 * time.Second)

	leave := func() {
		cancel()
		running.Wait()
	}
	return instance{service: s, locker: locker, leave: leave}
}

func (i instance) serves(tenant string) bool {
	_, isOpen := i.journals.Load(tenant)
	return isOpen
}

func (d *deployment) expect(method, url string, status int, body string) {
	d.t.Helper()
	w := httptest.NewRecorder()
	r := httptest.NewRequest(method, url, nil)
	d.replicas[r.URL.Host].ServeHTTP(w, r)
	if w.Code != status || !strings.Contains(w.Body.String(), body) {
		d.t.Errorf("%s: got %d %q, want %d %q", url, w.Code, w.Body, status, body)
	}
}

// Either replica accepts a tenant's orders, and numbering continues after the owner leaves. The test
// uses in-memory nodes and a fake clock, so it runs in milliseconds.
func TestOrdersFollowTheOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t)
		a := d.start("a")
		d.expect("GET", "http://a/ready", 503, "no key list yet")
		must(t, os.WriteFile(d.db.list, []byte("ada\n"), 0o600))
		d.expect("POST", "http://a/tenants/ada/orders", 200, "1")
		d.start("b")
		d.expect("GET", "http://b/ready", 200, "")
		d.expect("POST", "http://b/tenants/ada/orders", 200, "2")
		a.leave()
		d.expect("POST", "http://a/tenants/ada/orders", 200, "3")
		d.expect("POST", "http://b/tenants/nobody/orders", 503, "")
	})
}

// An owner that is cut off from the nodes stops serving its tenant before another replica starts. It refuses
// orders until it has reconnected, and numbering continues.
func TestOwnerIsCutOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t)
		must(t, os.WriteFile(d.db.list, []byte("ada\n"), 0o600))
		owner, rival := d.start("a"), d.start("b")
		d.expect("POST", "http://b/tenants/ada/orders", 200, "1")
		if !owner.serves("ada") {
			t.Fatal("the first replica does not own the tenant")
		}

		d.nodes.CutOff(owner.locker)
		for began := time.Now(); time.Since(began) < 2*redlock.DefaultTTL; time.Sleep(10 * time.Millisecond) {
			if owner.serves("ada") && rival.serves("ada") {
				t.Fatalf("both replicas serve the tenant after %v", time.Since(began))
			}
		}
		d.expect("POST", "http://a/tenants/ada/orders", 503, "")
		d.expect("POST", "http://b/tenants/ada/orders", 200, "2")

		d.nodes.Heal()
		d.expect("POST", "http://a/tenants/ada/orders", 200, "3")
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
