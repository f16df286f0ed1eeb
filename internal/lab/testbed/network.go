package testbed

import (
	"context"
	"errors"
	"net"
	"sync"
)

// network is the proxies through which the servers of a layout reach each other, and clients reach
// them. It tells them apart by where a connection comes from: each machine has a loopback address of
// its own. It is safe for concurrent use.
//
// Between an isolated machine and the other machines, connections stay open and bytes wait, as when a
// cable is pulled: so a master goes on listing replicas that follow another one by now.
type network struct {
	ctx     context.Context // ends when the network is closed
	stop    context.CancelFunc
	working sync.WaitGroup
	tap     *Tap // may be nil
	// hasMachines says that each server connects from the address of its machine. Only isolation
	// needs that, and only Linux has enough loopback addresses.
	hasMachines bool

	mu       sync.Mutex
	changed  *sync.Cond      // signals changes of isolated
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
	public, err := FreePort()
	if err != nil {
		return 0, err
	}
	// A server that is being started may have inherited the socket of FreePort for a moment.
	var listener net.Listener
	err = retryPort(n.ctx, func() (err error) {
		listener, err = net.Listen("tcp", localAddr(public))
		return err
	})
	if err != nil {
		return 0, err
	}
	listener = n.tap.listen(listener)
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

// relay joins a caller to a port of the machine callee.
func (n *network) relay(caller net.Conn, callee string, port int) {
	defer caller.Close()
	target, err := new(net.Dialer).DialContext(n.ctx, "tcp", localAddr(port))
	if err != nil { // the server is dead
		return
	}
	defer context.AfterFunc(n.ctx, func() { _ = errors.Join(caller.Close(), target.Close()) })()
	source, _, _ := net.SplitHostPort(caller.RemoteAddr().String())
	pass := func(to, from net.Conn) {
		defer to.Close()
		buffer := make([]byte, 16<<10)
		for {
			count, readErr := from.Read(buffer)
			if isClient := source == "127.0.0.1"; !isClient && source != callee {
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

// awaitPath blocks while one of two machines is isolated.
func (n *network) awaitPath(one, other string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for n.isolated[one] || n.isolated[other] {
		n.changed.Wait()
	}
}

// isolate cuts a machine off from the other machines, or ends that.
func (n *network) isolate(machine string, isolated bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isolated[machine] = isolated
	n.changed.Broadcast()
}

// close returns when all proxies have ended.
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
