package runner

import (
	"context"
	"log/slog"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/supervision"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

type commandOutage struct {
	kind        memory.Outage
	ttl         time.Duration
	nodeTimeout time.Duration
	rtt         time.Duration
	tls         bool // a dial takes three round trips, and one that begins on a dead path never finishes
}

// signaled reports whether a command's first signal becomes due in an outage that it should survive.
func (o commandOutage) signaled(t *testing.T, phase time.Duration) (isDue bool) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(5 * time.Minute) }) // for retransmissions
		server, network := testutil.Server(t, "node:6379"), &memory.Network{}
		network.SetRTT(o.rtt)
		dial := network.Dialer(func() *memory.Node { return server })
		var hangs atomic.Bool
		options := testutil.Options(server.Name, func(ctx context.Context, kind, addr string) (net.Conn, error) {
			if o.tls && hangs.Load() {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			if o.tls {
				time.Sleep(2 * o.rtt)
			}
			return dial(ctx, kind, addr)
		})
		spec := Spec{Signal: syscall.SIGTERM}
		cfg := redlock.Config{TTL: o.ttl, NodeTimeout: o.nodeTimeout, Logger: slog.New(slog.DiscardHandler)}
		steps, err := newSteps(spec, cfg)
		testutil.Must(t, err)
		l := testutil.Locker(t, cfg, options)
		testutil.Must(t, l.SkipRestartWait(t.Context()))
		supervision.Enable(l, &renewPolicy{spec, cfg, steps})
		lease := testutil.Lock(t, l, "k")
		watch := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(min(o.ttl/1000, time.Until(end))) {
				isDue = isDue || lease.Left() <= steps[0].left
			}
		}
		time.Sleep(time.Second + phase)
		hangs.Store(o.kind == memory.DeadPath)
		network.Begin(o.kind)
		watch(min(o.ttl/2, o.ttl*3/5-time.Second) - 6*o.rtt) // Reconnecting counts toward the outage.
		hangs.Store(false)
		network.Heal()
		watch(o.ttl / 3)
	})
	return isDue
}

// A command survives an outage of half its TTL on a node with TLS in another region.
func TestCommandOutlivesAnOutageWithTLS(t *testing.T) {
	const runs = 6
	for _, kind := range []memory.Outage{memory.Refusal, memory.PacketLoss, memory.DeadPath} {
		o, signaled := commandOutage{kind: kind, ttl: redlock.DefaultTTL, rtt: 30 * time.Millisecond, tls: true}, 0
		for i := range time.Duration(runs) {
			if o.signaled(t, i*o.ttl/430) {
				signaled++
			}
		}
		if signaled > 0 {
			t.Errorf("%v: the command was signaled in %d of %d runs", kind, signaled, runs)
		}
	}
}
