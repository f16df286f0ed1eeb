package testbed

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"
)

// nextPort keeps this process from using a port twice. Nothing holds a dead node's port, so the ports
// are below the range that kernels use for outgoing connections.
var nextPort atomic.Uint32

func init() { nextPort.Store(rand.Uint32N(1 << 20)) }

// FreePort returns an unused port.
func FreePort() (int, error) {
	for range 200 {
		port := 20000 + int(nextPort.Add(1)%12000)
		if l, err := net.Listen("tcp", localAddr(port)); err == nil {
			return port, l.Close()
		}
	}
	return 0, errors.New("no free port between 20000 and 31999")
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
