package access

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"
)

// assignsSlotsTo answers CLUSTER SLOTS with one shard, whose master is host.
func assignsSlotsTo(host string) func(*server.Peer, string) {
	return func(c *server.Peer, _ string) {
		c.WriteRaw(fmt.Sprintf("*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$%d\r\n%s\r\n:6379\r\n", len(host), host))
	}
}

// dialFor dials a node for at most limit.
func dialFor(t *testing.T, o *redis.Options, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	c, err := o.Dialer(ctx, "tcp", o.Addr)
	if err == nil {
		_ = c.Close()
	}
	return err
}

// slowTo makes the connection to addr take d, like a TLS handshake with a busy server.
func slowTo(o *redis.Options, delays map[string]time.Duration) *redis.Options {
	dial := o.Dialer
	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		select {
		case <-time.After(delays[addr]):
		case <-ctx.Done():
		}
		if end, ok := ctx.Deadline(); ok && !time.Now().Before(end) { // as a net.Dialer does, even before ctx is done
			return nil, context.DeadlineExceeded
		} else if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		return dial(ctx, network, addr)
	}
	return o
}

// A hung master is also one of the cluster's servers. Giving up on it costs one more handshake, rather
// than one with every other server.
func TestHungClusterServerIsReplacedByOne(t *testing.T) {
	most := int64(0)
	for range 40 { // The hung server is not always among the first three.
		synctest.Test(t, func(t *testing.T) {
			var s servers
			addrs := []string{"old:6379"}
			for i := range mostLearned - 1 {
				addrs = append(addrs, fmt.Sprint("server:", i))
				s.add(t, addrs[i+1], assignsSlotsTo("old"))
			}
			var opened atomic.Int64
			o := s.options()
			dial := o.Dialer
			o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
				opened.Add(1)
				return dial(ctx, network, addr)
			}
			_ = dialFor(t, Cluster(slowTo(o, map[string]time.Duration{"old:6379": time.Hour}), addrs)[0], 10*time.Second)
			most = max(most, opened.Load())
		})
	}
	if most > askAtOnce {
		t.Errorf("one dial opened %d connections, want at most %d", most, askAtOnce)
	}
}
