package testbed

import (
	"context"
	"net"
	"sync"

	"github.com/quorumlock/quorumlock/internal/freeport"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/relay"
)

// network is the set of proxies through which a layout's servers reach each other and clients reach
// them. It identifies the caller by the source address, because each machine has its own loopback
// address. It is safe for concurrent use.
//
// Connections between an isolated machine and the others stay open but deliver nothing, as when a cable
// is pulled. A master therefore keeps listing replicas that already follow another master.
type network struct {
	ctx     context.Context // canceled when the network is closed
	stop    context.CancelFunc
	working sync.WaitGroup
	tap     *tap.Tap // may be nil
	// hasMachines indicates that each server connects from its machine's address. Only isolation faults
	// need this, and only Linux has enough loopback addresses.
	hasMachines bool

	mu       sync.Mutex
	changed  *sync.Cond      // signaled when isolated changes
	isolated map[string]bool // by the machine's address; guarded by mu
}

func newNetwork(spec Spec) *network {
	n := &network{tap: spec.Tap, hasMachines: spec.isolates(), isolated: map[string]bool{}}
	n.ctx, n.stop = context.WithCancel(context.Background())
	n.changed = sync.NewCond(&n.mu)
	return n
}

// expose puts a proxy in front of a port of a machine, and returns the port to announce. A nil
// network has no proxies.
func (n *network) expose(machine string, port int) (int, error) {
	if n == nil {
		return port, nil
	}
	public, err := freeport.Take()
	if err != nil {
		return 0, err
	}

	// A server that is starting may have briefly inherited the socket that probed the port.
	var listener net.Listener
	err = retryPort(n.ctx, func() (err error) {
		listener, err = net.Listen("tcp", localAddr(public))
		return err
	})
	if err != nil {
		return 0, err
	}

	listener = n.tap.Listen(listener, 0)
	n.working.Go(func() {
		_ = relay.Serve(n.ctx, listener, new(net.Dialer).DialContext, localAddr(port), func(f relay.Flow) { n.carry(f, machine) })
	})
	return public, nil
}

// carry passes on one direction of a connection to the machine callee, whenever the path is open.
func (n *network) carry(f relay.Flow, callee string) {
	defer f.To.Close()
	source, _, _ := net.SplitHostPort(f.Client.RemoteAddr().String())
	isClient := source == "127.0.0.1"

	buffer := make([]byte, 16<<10)
	for {
		count, readErr := f.From.Read(buffer)
		if !isClient && source != callee {
			n.awaitPath(source, callee)
		}
		if _, err := f.To.Write(buffer[:count]); err != nil || readErr != nil {
			return
		}
	}
}

// awaitPath blocks while either machine is isolated.
func (n *network) awaitPath(one, other string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for n.isolated[one] || n.isolated[other] {
		n.changed.Wait()
	}
}

// isolate cuts a machine off from the other machines, or reconnects it.
func (n *network) isolate(machine string, isolated bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isolated[machine] = isolated
	n.changed.Broadcast()
}

// close stops all proxies and waits for them.
func (n *network) close() {
	if n == nil {
		return
	}
	n.stop()
	n.mu.Lock()
	clear(n.isolated)
	n.changed.Broadcast()
	n.mu.Unlock()
	n.working.Wait()
}
