package testbed

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"syscall"
	"time"
)

// Nothing listens on a dead node's port, so the ports are below the range that kernels use for outgoing
// connections. To keep concurrent testbeds apart, a process claims a block of ports at a time, by binding
// the block's first UDP port until it exits.
const (
	firstPort, portCount = 20000, 12000
	portsPerBlock        = 20
)

// portAllocator hands out ports in order, so that a process rarely uses one twice.
type portAllocator struct {
	mu     sync.Mutex             // guards the fields below
	next   int                    // offset from firstPort
	claims map[int]net.PacketConn // by the first port of the block
}

var ports = portAllocator{next: rand.N(portCount), claims: map[int]net.PacketConn{}}

// FreePort returns a port that is not in use, and that no other testbed will choose.
func FreePort() (int, error) { return ports.take() }

func (a *portAllocator) take() (int, error) {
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
func (a *portAllocator) claim(block int) bool {
	if a.claims[block] != nil {
		return true
	}
	c, err := net.ListenPacket("udp", localAddr(block))
	a.claims[block] = c
	return !errors.Is(err, syscall.EADDRINUSE) // A sandbox may forbid UDP altogether.
}

func localAddr(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// retryPort retries run for up to 3 s while its port is in use.
func retryPort(ctx context.Context, run func() error) (err error) {
	_ = poll(ctx, 3*time.Second, func() bool {
		err = run()
		return !errors.Is(err, syscall.EADDRINUSE)
	})
	return err
}
