package redlock_test

import (
	"bytes"
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// bufferingPath is one process's path to one server. Like a proxy, it delivers what was written even
// after the process has closed the connection.
type bufferingPath struct {
	memory.Link
	server   *memory.Node
	commands atomic.Int64 // sent by the process

	mu    sync.Mutex
	conns []*memory.Link // guarded by mu; one for each connection
}

// bufferedProcess returns a connected Plain locker whose round trips take 1 ms.
func (nodes distantNodes) bufferedProcess(t *testing.T) (*redlock.Locker, []*bufferingPath) {
	var paths []*bufferingPath
	var to []*redis.Options
	for _, n := range nodes {
		p := &bufferingPath{server: n}
		p.Slow(time.Millisecond/2, 0)
		paths = append(paths, p)
		to = append(to, testutil.Options(n.Name, p.dial))
	}

	l := testutil.Locker(t, plain, to...)
	mustUnlock(t, mustLock(t, l, "connect"))
	time.Sleep(2 * time.Second)
	return l, paths
}

func (p *bufferingPath) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	link := &memory.Link{}
	conn, err := p.server.Dialer(&p.Link, link)(ctx, network, addr)
	if err != nil {
		return nil, err
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns = append(p.conns, link)
	return commandCounter{conn, &p.commands}, nil
}

// holdUp delays the open connections by d, as TCP's backoff does after packet loss. New connections work.
func (p *bufferingPath) holdUp(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, link := range p.conns {
		link.SetFault(memory.Hung)
		time.AfterFunc(d, func() { link.SetFault(memory.Healthy) })
	}
}

// commandsDuring returns how many commands the process sends while f runs.
func (p *bufferingPath) commandsDuring(f func()) int {
	before := p.commands.Load()
	f()
	return int(p.commands.Load() - before)
}

type commandCounter struct {
	net.Conn
	commands *atomic.Int64
}

func (c commandCounter) Write(p []byte) (int, error) {
	c.commands.Add(int64(1 + bytes.Count(p, []byte("\r\n*"))))
	return c.Conn.Write(p)
}
