package redlock_test

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file has the fixtures for addresses that lead to different servers over time.

var abc = []string{"a", "b", "c"}

// defaultWait is the restart wait with the default MaxTTL.
var defaultWait = schema.RestartWait(redlock.DefaultMaxTTL)

// withSpareServer runs test in fake time on the initialized nodes a, b and c, beside the empty server x.
func withSpareServer(t *testing.T, test func(*testing.T, *addressBook)) {
	defer testutil.ClearPools() // A Check waits for its connection while the sender hangs up on a superseded server.
	synctest.Test(t, func(t *testing.T) {
		book := newAddressBook(t, "abcx")
		book.initialize(abc...)
		test(t, book)
	})
}

// withListedIPs is like withSpareServer, but the list stores each node's IP address instead of its name.
func withListedIPs(t *testing.T, test func(*testing.T, *addressBook)) {
	defer testutil.ClearPools()
	synctest.Test(t, func(t *testing.T) {
		book := newAddressBook(t, "abcx")
		for i, ip := range ipsOfABC {
			book.point(ip, abc[i][0])
		}
		book.initialize(ipsOfABC...)
		test(t, book)
	})
}

// withTwoAddresses is like withListedIPs, but the list stores the names too.
func withTwoAddresses(t *testing.T, test func(*testing.T, *addressBook)) {
	withListedIPs(t, func(t *testing.T, book *addressBook) {
		testutil.Must(t, book.service("adds the names", abc...).Close())
		test(t, book)
	})
}

var ipsOfABC = []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}

// addressBook maps host names and IP addresses to servers. As with DNS, changing an entry does not affect open
// connections.
type addressBook struct {
	t       *testing.T
	servers testutil.Servers
	trips   map[byte]time.Duration // each server's round-trip time for new processes; 1 ms unless set

	mu      sync.Mutex // guards the fields below
	entries map[string]byte
	dials   map[byte]int // by server
}

// newAddressBook starts a server for each letter of names, and makes that letter its host name.
func newAddressBook(t *testing.T, names string) *addressBook {
	return (&addressBook{t: t, servers: testutil.Start(t, names), trips: make(map[byte]time.Duration)}).fork()
}

// fork returns another book for the same servers, in which each letter leads to its own server.
func (b *addressBook) fork() *addressBook {
	other := &addressBook{t: b.t, servers: b.servers, trips: b.trips, entries: make(map[string]byte), dials: make(map[byte]int)}
	for name := range b.servers {
		other.point(string(name), name)
	}
	return other
}

// point makes host lead to a server, or nowhere if there is no such server.
func (b *addressBook) point(host string, server byte) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.entries[host+":6379"] = server
}

// resolve returns the server that an address leads to, and counts a dial to it.
func (b *addressBook) resolve(addr string) (server byte) {
	b.mu.Lock()
	defer b.mu.Unlock()
	server = b.entries[addr]
	b.dials[server]++
	return server
}

func (b *addressBook) dialsTo(server byte) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.dials[server]
}

// bookProcess is a locker with its own link to each server.
type bookProcess struct {
	*redlock.Locker
	links map[byte]*memory.Link
}

// process returns a locker that is given the addresses of hosts.
func (b *addressBook) process(cfg redlock.Config, hosts ...string) bookProcess {
	links := make(map[byte]*memory.Link)
	for name := range b.servers {
		trip := cmp.Or(b.trips[name], time.Millisecond)
		links[name] = &memory.Link{}
		links[name].Slow(trip/2, trip)
	}
	dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
		name := b.resolve(addr)
		if b.servers[name] == nil {
			return nil, errors.New("no such host")
		}
		return b.servers[name].Dialer(links[name])(ctx, network, addr)
	}

	var to []*redis.Options
	for _, host := range hosts {
		to = append(to, testutil.Options(host+":6379", dial))
	}
	return bookProcess{testutil.Locker(b.t, cfg, to...), links}
}

// initialize sets up a deployment, whose list then stores these hosts.
func (b *addressBook) initialize(hosts ...string) {
	operator := b.process(redlock.Config{}, hosts...)
	testutil.Must(b.t, operator.SkipRestartWait(b.t.Context()))
	testutil.Must(b.t, testutil.Lock(b.t, operator.Locker, "load the scripts").Unlock(b.t.Context()))
	time.Sleep(time.Second)
	testutil.Must(b.t, operator.Close())
}

// service returns a process that holds a lease, so that it keeps talking to its nodes.
func (b *addressBook) service(key string, hosts ...string) bookProcess {
	p := b.process(redlock.Config{}, hosts...)
	testutil.Lock(b.t, p.Locker, key)
	time.Sleep(2 * time.Second)
	return p
}

// delay makes the process slightly more distant from the named servers.
func (p bookProcess) delay(servers string) {
	for _, name := range []byte(servers) {
		p.links[name].Slow(2*time.Millisecond, 0)
	}
}

// runJob runs a short-lived process that locks once, and then lets a restart wait pass.
func (b *addressBook) runJob() error {
	p := b.process(redlock.Config{}, abc...)
	lease, err := p.TryLock(b.t.Context(), "job")
	if err == nil {
		err = lease.Unlock(b.t.Context())
	}
	_ = p.Close()
	time.Sleep(defaultWait + time.Second)
	return err
}

// wantAllGranting fails the test unless every node grants locks to the process.
func (p bookProcess) wantAllGranting(t *testing.T) {
	t.Helper()
	health, err := p.Check(t.Context())
	testutil.Must(t, err)
	for _, n := range health.Nodes {
		if n.Err != nil {
			t.Errorf("Check reports for node %s: Err = %v, want nil", n.Addr, n.Err)
		}
	}
}
