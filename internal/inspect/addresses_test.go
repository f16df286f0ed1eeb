package inspect

import (
	"context"
	"log/slog"
	"net"
	"reflect"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// network leads one-letter host names to in-memory servers. Its clients have the default settings.
type network struct {
	*testing.T
	servers

	mu    sync.Mutex // guards hosts
	hosts map[byte]*memory.Node
}

// onNetwork runs test in fake time. Each letter of nodes and spare is a server's host name, and the nodes are
// initialized.
func onNetwork(t *testing.T, nodes, spare string, test func(n *network)) {
	defer testutil.ClearPools()
	synctest.Test(t, func(t *testing.T) {
		n := &network{T: t, servers: start(t, nodes+spare), hosts: make(map[byte]*memory.Node)}
		for name, server := range n.servers {
			server.Slow(time.Millisecond, 0)
			n.point(name, server)
		}

		l := n.client(nodes)
		testutil.Must(t, l.SkipRestartWait(t.Context()))
		testutil.Must(t, l.Close())
		n.visit(nodes)
		test(n)
	})
}

// point makes host lead to server, or nowhere if that is nil. Open connections are not affected.
func (n *network) point(host byte, server *memory.Node) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[host] = server
}

func (n *network) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	n.mu.Lock()
	server := n.hosts[addr[0]]
	n.mu.Unlock()
	if server == nil {
		return nil, syscall.ECONNREFUSED
	}
	return server.Connect(ctx, network, addr)
}

// open returns the deployment as a new redlock command sees it.
func (n *network) open(hosts string) *Deployment {
	d, err := Dialer(n.dial).Open(addrs(hosts), redlock.Config{Logger: slog.New(slog.DiscardHandler)})
	testutil.Must(n, err)
	n.Cleanup(d.Close)
	return d
}

func (n *network) client(hosts string) *redlock.Locker {
	l, err := n.open(hosts).Dial()
	testutil.Must(n, err)
	n.Cleanup(func() { _ = l.Close() }) // Close reports the nodes that the test broke on purpose.
	return l
}

// visit runs a client for long enough to store its addresses, and to restore an empty node.
func (n *network) visit(hosts string) {
	l := n.client(hosts)
	testutil.Lock(n.T, l, "visit")
	time.Sleep(2 * redlock.DefaultMaxTTL)
	_ = l.Close()
}

// The list shows the addresses that other clients have stored.
func TestNodesListsStoredAddresses(t *testing.T) {
	onNetwork(t, "abc", "", func(n *network) {
		n.point('x', n.servers['a'])
		n.visit("xbc")

		want := []StoredAddrs{{"a:6379", addrs("ax")}, {"b:6379", addrs("b")}, {"c:6379", addrs("c")}}
		if got := n.open("abc").Nodes(n.Context()).Stored; !reflect.DeepEqual(got, want) {
			n.Errorf("got %v, want %v", got, want)
		}
	})
}
