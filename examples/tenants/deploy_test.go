package main

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// balancer simulates a load balancer and its clients. It is safe for concurrent use.
type balancer struct {
	t        *testing.T
	mu       sync.Mutex
	replicas []replica        // guarded by mu; the replicas that receive traffic
	picks    [tenantCount]int // guarded by mu; how many requests each tenant has had
}

// add waits until a replica is ready, and then routes traffic to it.
func (b *balancer) add(r replica) {
	until(b.t, "a replica to be ready", func() bool {
		_, err := call("GET", "http://"+r.addr+"/ready", nil)
		return err == nil
	})
	b.mu.Lock()
	defer b.mu.Unlock()
	b.replicas = append(b.replicas, r)
}

// retireOldest stops a replica as a rolling deploy would. The replica receives traffic until its
// readiness check fails.
func (b *balancer) retireOldest() {
	r := b.replicas[0]
	must(b.t, r.Process.Signal(syscall.SIGTERM))
	until(b.t, "a replica to be unready", func() bool {
		_, err := call("GET", "http://"+r.addr+"/ready", nil)
		return err != nil
	})
	b.mu.Lock()
	b.replicas = slices.Clone(b.replicas[1:])
	b.mu.Unlock()
	must(b.t, r.Wait())
}

// pick sends each tenant's requests to the replicas in turn.
func (b *balancer) pick(tenant int) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.picks[tenant]++
	return b.replicas[(tenant+b.picks[tenant])%len(b.replicas)].addr
}

// owners waits until every tenant has an owner, and returns the owners' addresses.
func (b *balancer) owners() (addrs [tenantCount]string) {
	for tenant := range addrs {
		until(b.t, "an owner", func() bool {
			return slices.ContainsFunc(b.replicas, func(r replica) bool {
				addrs[tenant] = r.addr
				return order(r.addr, tenant, http.Header{forwardedHeader: {"1"}}) == nil
			})
		})
	}
	return addrs
}

func order(addr string, tenant int, header http.Header) error {
	_, err := call("POST", fmt.Sprintf("http://%s/tenants/%d/orders", addr, tenant), header)
	return err
}

// measure sends 100 requests per second while phase runs, without waiting for responses. It fails
// the test if more than the tolerated fraction of them fail.
func (b *balancer) measure(name string, tolerated float64, target func(tenant int) string, header http.Header, phase func()) {
	var mu sync.Mutex // guards the three results
	var sent int
	var failed []error
	var slowest time.Duration
	var requests sync.WaitGroup
	over := make(chan struct{})
	requests.Go(func() {
		for i, due := 0, time.Tick(10*time.Millisecond); ; i++ {
			select {
			case <-over:
				return
			case <-due:
			}
			requests.Go(func() {
				tenant, began := i%tenantCount, time.Now()
				err := order(target(tenant), tenant, header)
				mu.Lock()
				defer mu.Unlock()
				sent, slowest = sent+1, max(slowest, time.Since(began))
				if err != nil {
					failed = append(failed, err)
				}
			})
		}
	})
	func() {
		defer requests.Wait()
		defer close(over)
		phase()
	}()
	b.t.Logf("%s: %d of %d requests failed; the slowest took %v", name, len(failed), sent, slowest.Round(time.Millisecond))
	if sent == 0 || float64(len(failed)) > tolerated*float64(sent) {
		b.t.Errorf("%s: too many requests failed, such as %v", name, failed[:min(3, len(failed))])
	}
}

// Three replicas keep serving 200 tenants through a rolling deploy, a crash-looping replica, a pause
// of most nodes, and a replica that cannot open any journal. No order number is issued twice. All
// durations scale with the TTL.
func TestDeploy(t *testing.T) {
	c := newCluster(t, 3*time.Second)
	b := &balancer{t: t}
	for _, r := range []replica{c.replica(), c.replica(), c.replica()} {
		b.add(r)
	}
	b.owners()

	b.measure("rolling deploy", 0, b.pick, nil, func() {
		for range 3 {
			b.add(c.replica())
			b.retireOldest()
		}
		time.Sleep(c.ttl * 3 / 2) // until the last replica has warmed up and has its share
	})

	// The crashing replica receives no traffic, since any service loses the requests that a crash
	// interrupts. This phase checks that its crashes don't make tenants unavailable.
	b.measure("crash loop", 0.001, b.pick, nil, func() {
		for range 6 {
			crashing := c.replica()
			time.Sleep(c.ttl * 3 / 10)
			must(t, crashing.Process.Kill())
		}
	})

	// With the header, a replica neither forwards a request nor retries it.
	owners := b.owners()
	b.measure("most nodes pause, requests to the owner", 0, func(tenant int) string { return owners[tenant] }, http.Header{forwardedHeader: {"1"}}, func() {
		c.signalMajority(syscall.SIGSTOP)
		time.Sleep(c.ttl / 5)
		c.signalMajority(syscall.SIGCONT)
		time.Sleep(c.ttl / 5)
	})

	joined := time.Now()
	b.add(c.replica("-journals", filepath.Join(c.db.dir, "missing")))
	b.measure("the first 3 TTLs of a broken replica", 0.25, b.pick, nil, func() { time.Sleep(3*c.ttl - time.Since(joined)) })
	b.measure("beside a broken replica", 0.01, b.pick, nil, func() { time.Sleep(c.ttl) })

	for tenant := range tenantCount {
		text, err := os.ReadFile(filepath.Join(c.db.dir, fmt.Sprint(tenant, ".log")))
		must(t, err)
		for i, line := range slices.Collect(strings.Lines(string(text))) {
			if !strings.HasPrefix(line, fmt.Sprint(i+1, " ")) {
				t.Fatalf("tenant %d has had two owners: line %d of its journal is %q", tenant, i+1, line)
			}
		}
	}
}
