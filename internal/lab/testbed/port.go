package testbed

import (
	"context"
	"errors"
	"net"
	"strconv"
	"syscall"
	"time"
)

func localAddr(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// retryPort retries run for up to 3 s while its port is in use.
func retryPort(ctx context.Context, run func() error) (err error) {
	_ = poll(ctx, 3*time.Second, func() bool {
		err = run()
		return !errors.Is(err, syscall.EADDRINUSE)
	})
	return err
}
