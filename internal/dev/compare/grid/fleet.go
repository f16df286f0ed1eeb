package grid

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file adds the cells in which a connection costs a handshake.

const (
	// slowerBy is how much slower the modeled server is than a real one. Each process therefore
	// represents that many real processes.
	slowerBy = 40
	// These are a real server's CPU times.
	handshakeCost = 2 * ms
	commandCost   = 20 * time.Microsecond
)

// fleet is a number of real processes that hold one lease each.
type fleet struct {
	size      int
	hasWaited bool // each process has waited for a key before, and so has a subscription
}

func (f fleet) String() string {
	if f.hasWaited {
		return fmt.Sprint(f.size, " holders that have waited")
	}
	return fmt.Sprint(f.size, " holders")
}

func fleetCells() (all []cell) {
	chosen := slices.Concat(
		named("nothing", "connection reset", "restart with data", "refusal for 1.5s", "dead path for 1.5s", "master crashes"),
		[]event{
			{name: "stall for 4s", run: func(s *scene) { time.Sleep(s.cpus[s.servers[0]].Queue(4 * time.Second)) }},
			{name: "replicas stall for 2s", run: (*scene).stallReplicas, fits: hasReplicas},
		}, restarts)
	for _, f := range []fleet{{1000, false}, {1500, false}, {1000, true}, {1500, true}} {
		holders := operation{name: f.String(), play: func(s *scene) { s.playFleet(f) }}
		for _, event := range chosen {
			setup := setup{name: "TLS", nodes: 1, rtt: ms / 2, connectLimit: redlock.DefaultNodeTimeout, hasHandshake: true}
			if event.fits != nil {
				setup.name, setup.cfg.Replicas = "TLS and 2 replicas", 2
			}
			all = append(all, cell{holders, event, duringWork, setup})
		}
	}
	return all
}

// restarts are events in which a server's first useful reply is late, although it has no queue of handshakes.
var restarts = []event{
	{name: "restart behind a proxy for 3s", run: func(s *scene) {
		s.proxyHolds.Store(true)
		s.resetConnections()
		time.Sleep(3 * time.Second)
		s.restartDurably()
		s.proxyHolds.Store(false)
	}},
	{name: "restart that loads for 4s", run: func(s *scene) {
		s.servers[0].SetLoading(true)
		s.restartDurably()
		time.Sleep(4 * time.Second)
		s.servers[0].SetLoading(false)
	}},
}

// restartDurably restarts the only server. It has the mark of redlock init --durable, and so needs no restart wait.
func (s *scene) restartDurably() {
	const metaKey, durableField = "quorumlock:meta", 5
	meta, err := s.servers[0].Get(metaKey)
	s.must(err)

	fields := strings.Fields(meta)
	fields[durableField] = "1"
	s.must(s.servers[0].Set(metaKey, strings.Join(fields, " ")))
	s.servers[0].Restart(false)
}

// tunnelCells show what a single process pays for sparing the server its handshakes. Its Dialer does not
// reveal whether it is still connecting.
func tunnelCells() (all []cell) {
	hung := event{name: "handshakes hang for 300ms", run: func(s *scene) {
		s.handshakesHang.Store(true)
		s.resetConnections()
		time.Sleep(300 * ms)
		s.handshakesHang.Store(false)
	}}
	for _, event := range append(named("connection reset", "refusal for 1.5s", "dead path for 1.5s", "dead path for 4s", "dead path for 40s"), hung) {
		for _, timing := range timings {
			all = append(all, cell{operations[0], event, timing, setup{name: "tunnel", nodes: 1, rtt: ms, hasHandshake: true}})
		}
	}
	return all
}

// playFleet gives each process one lease, and then runs the event.
func (s *scene) playFleet(f fleet) {
	count := f.size / slowerBy
	s.startServers()
	s.chargeForCommands()
	var leases []*redlock.Lease
	for i := range count {
		s.locker = s.newLocker(s.dialer)
		if i == 0 {
			s.must(s.locker.SkipRestartWait(s.t.Context()))
		}
		if f.hasWaited && i > 0 {
			s.waitBriefly(leases[0].Key())
		}
		leases = append(leases, s.mustLock(fmt.Sprint("held/", i)))
		time.Sleep(s.upTo(100 * ms))
	}
	time.Sleep(time.Second + s.upTo(time.Second))
	s.client = newPort(s.locker, s.setup)
	s.takeUsage()
	s.handshakes.Store(0)
	s.beginEvent()
	time.Sleep(redlock.DefaultTTL + time.Second)
	if f.hasWaited {
		time.Sleep(redlock.DefaultTTL) // until the subscriptions are back
	}
	s.recordLost(leases)
	s.record("number of handshakes per process", float64(s.handshakes.Load())/float64(count))
	s.happening.Wait()
}

// waitBriefly makes the current process wait briefly for a key that another process holds.
func (s *scene) waitBriefly(key string) {
	ctx, cancel := context.WithTimeout(s.t.Context(), 300*ms)
	defer cancel()
	if _, err := s.locker.Lock(ctx, key); !errors.Is(err, redlock.ErrHeld) {
		s.t.Fatalf("got %v, want ErrHeld", err)
	}
}

// chargeForCommands makes commands wait for their server's CPU.
func (s *scene) chargeForCommands() {
	for node, cpu := range s.cpus {
		node.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			switch cmd {
			case "EVAL", "EVALSHA", "HELLO", "PING": // Scripts call the other commands too, and must not sleep.
				time.Sleep(cpu.Queue(slowerBy * commandCost))
			}
			return node.Answer(c, cmd, args...)
		})
	}
}

// withHandshake adds a handshake to each dial. The server performs it even if the client gives up.
func (s *scene) withHandshake(dial memory.Dialer) memory.Dialer {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		for s.proxyHolds.Load() && ctx.Err() == nil {
			sleep(ctx, 100*ms)
		}

		cpu := s.cpus[s.masters()[0]]
		c, err := dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		s.handshakes.Add(1)
		if s.handshakesHang.Load() {
			<-ctx.Done()
		}
		sleep(ctx, cpu.Queue(slowerBy*handshakeCost))
		if ctx.Err() != nil {
			_ = c.Close()
			return nil, ctx.Err()
		}
		return c, nil
	}
}

// stallReplicas makes the replicas confirm nothing for 2 s. The master stays healthy.
func (s *scene) stallReplicas() {
	for _, replica := range s.group.Servers[1:] {
		s.group.Stall(replica)
	}
	time.Sleep(2 * time.Second)
	for _, replica := range s.group.Servers[1:] {
		s.group.Follow(replica, s.group.Servers[0])
	}
}
