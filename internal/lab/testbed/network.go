package testbed

import (
	"context"
	"errors"
	"net"
	"sync"

	"github.com/quorumlock/quorumlock/internal/freeport"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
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
	context.AfterFunc(n.ctx, func() { _ = listener.Close() })
	n.working.Go(func() {
		defer listener.Close() // before close returns
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			n.working.Go(func() { n.relay(caller, machine, port) })
		}
	})
	return public, nil
}

// relay connects a caller to a port on the machine callee.
func (n *network) relay(caller net.Conn, callee string, port int) {
	defer caller.Close()
	target, err := new(net.Dialer).DialContext(n.ctx, "tcp", localAddr(port))
	if err != nil { // the server is dead
		return
	}
	stop := context.AfterFunc(n.ctx, func() { _ = errors.Join(caller.Close(), target.Close()) })
	defer stop()

	source, _, _ := net.SplitHostPort(caller.RemoteAddr().String())
	isClient := source == "127.0.0.1"
	pass := func(to, from net.Conn) {
		defer to.Close()
		buffer := make([]byte, 16<<10)
		for {
			count, readErr := from.Read(buffer)
			if !isClient && source != callee {
				n.awaitPath(source, callee)
			}
			if _, err := to.Write(buffer[:count]); err != nil || readErr != nil {
				return
			}
		}
	}

	var both sync.WaitGroup
	both.Go(func() { pass(target, caller) })
	pass(caller, target)
	both.Wait()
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
