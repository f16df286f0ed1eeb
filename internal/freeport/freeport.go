// Package freeport chooses local ports for servers that another process or a later step will start.
//
// Listening on port 0 and closing the listener is not enough, because the kernel may hand out that port
// again before the server binds it.
package freeport

import (
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"syscall"
)

// Nothing listens on a dead node's port, so the ports are below the range that kernels use for outgoing
// connections. To keep concurrent processes apart, each claims a block of ports at a time, by binding
// the block's first UDP port until it exits.
const (
	firstPort, portCount = 20000, 12000
	portsPerBlock        = 20
)

// allocator hands out ports in order, so that a process rarely uses one twice.
type allocator struct {
	mu     sync.Mutex             // guards the fields below
	next   int                    // offset from firstPort
	claims map[int]net.PacketConn // by the first port of the block
}

var ports = allocator{next: rand.N(portCount), claims: map[int]net.PacketConn{}}

// Take returns a port that is not in use, and that no other process will get from Take.
func Take() (int, error) { return ports.take() }

func (a *allocator) take() (int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for range portCount {
		port := firstPort + a.next
		a.next = (a.next + 1) % portCount
		if !a.claim(port - port%portsPerBlock) {
			continue
		}
		if l, err := net.Listen("tcp", localAddr(port)); err == nil {
			return port, l.Close()
		}
	}
	return 0, errors.New("no free port between 20000 and 31999")
}

// claim reports whether this process may use a block. mu must be held.
func (a *allocator) claim(block int) bool {
	if a.claims[block] != nil {
		return true
	}
	c, err := net.ListenPacket("udp", localAddr(block))
	a.claims[block] = c
	return !errors.Is(err, syscall.EADDRINUSE) // A sandbox may forbid UDP altogether.
}

func localAddr(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }
