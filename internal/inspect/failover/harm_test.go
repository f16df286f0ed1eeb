package failover

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/freeport"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests what a planned failover does to the other programs on the same servers.

// cast identifies the servers by their roles in the next failover.
type cast struct {
	old, next, replica *testbed.Server
	leader             *testbed.Server
	observers          []*testbed.Server
}

func (w *world) cast() cast {
	servers, sentinels := w.bed.Servers(), w.bed.Sentinels()
	slices.SortFunc(sentinels, func(a, b *testbed.Server) int { return strings.Compare(a.Addr(), b.Addr()) }) // The first one leads.
	c := cast{old: servers[0], next: servers[1], replica: servers[2], leader: sentinels[0], observers: sentinels[1:]}
	// When its failover starts, the leader reads every replica that it has not read for a second.
	w.command(c.next, "CONFIG", "SET", "replica-priority", 1)
	time.Sleep(time.Second)
	return c
}

// askingClient queries a Sentinel for the master on each new connection, and keeps that connection
// until it fails. That is what the guidelines for Sentinel clients describe. It does not subscribe to
// +switch-master.
func (w *world) askingClient(sentinels []*testbed.Server) *redis.Client {
	admin := w.group.Server("")
	var dials atomic.Int32
	c := redis.NewClient(&redis.Options{
		Username: admin.Username, Password: admin.Password, PoolSize: 1, ReadTimeout: 5 * time.Second, MaxRetries: -1, DialerRetries: 1,
		Dialer: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, w.named(sentinels[int(dials.Add(1))%len(sentinels)]))
		},
	})
	w.Cleanup(func() { _ = c.Close() })
	return c
}

// startWrites adds a number to a set every 20 ms through an askingClient. The function that it returns
// stops writing, and fails the test if the master lacks an acknowledged write.
func (w *world) startWrites(sentinels []*testbed.Server) (wantWrites func()) {
	c := w.askingClient(sentinels)
	ctx, stop := context.WithCancel(w.Context())
	var written []any
	var running sync.WaitGroup
	running.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			if c.SAdd(ctx, "acknowledged", i).Err() == nil {
				written = append(written, i)
			}
			time.Sleep(20 * time.Millisecond)
		}
	})
	w.Cleanup(running.Wait)
	return func() {
		w.Helper()
		stop()
		running.Wait()
		i := slices.IndexFunc(w.bed.Servers(), func(s *testbed.Server) bool { return w.state(s).master })
		if i < 0 {
			w.Fatal("there is no master")
		}
		found, err := w.bed.Servers()[i].Command(w.Context(), append([]any{"SMISMEMBER", "acknowledged"}, written...)...).BoolSlice()
		if err != nil {
			w.Fatal(err)
		}
		if lost := len(slices.DeleteFunc(found, func(has bool) bool { return has })); lost > 0 {
			w.Errorf("%d of %d acknowledged writes are lost", lost, len(written))
		}
	}
}

func (w *world) stall(d time.Duration, servers ...*testbed.Server) {
	for _, s := range servers {
		_ = s.Pause(w.Context())
		time.AfterFunc(d, func() { _ = s.Resume(context.Background()) })
	}
}

// Slow processes and lost connections lose no acknowledged write.
func TestTroubleLosesNoWrite(t *testing.T) {
	t.Parallel()
	type trouble struct {
		at    Step
		after time.Duration
		do    func(w *world, c cast)
	}
	const ms = time.Millisecond
	stallLeader := func(d time.Duration) func(*world, cast) { return func(w *world, c cast) { w.stall(d, c.leader) } }
	stallCommand := func(*world, cast) { time.Sleep(4 * time.Second) }
	dropConnections := func(w *world, c cast) {
		list, _ := c.old.Command(w.Context(), "CLIENT", "LIST").Text()
		for line := range strings.Lines(list) {
			if strings.Contains(line, " cmd=client|pause ") || strings.Contains(line, " cmd=exec ") {
				_ = c.old.Command(w.Context(), "CLIENT", "KILL", "ID", strings.TrimPrefix(strings.Fields(line)[0], "id="))
			}
		}
	}
	for name, troubles := range map[string][]trouble{
		// A Sentinel enters TILT mode after a stall of 2 s.
		"the leader stalls briefly":             {{Moved, 750 * ms, stallLeader(1800 * ms)}},
		"the leader hangs before it is asked":   {{Stopped, 0, stallLeader(8000 * ms)}},
		"the leader hangs before the promotion": {{Asked, 0, stallLeader(8000 * ms)}},
		"the leader hangs after the promotion":  {{Moved, 0, stallLeader(8000 * ms)}},
		"the leader hangs as it announces":      {{Moved, 850 * ms, stallLeader(8000 * ms)}},
		"a replica lags and the leader stalls": {
			{Checked, 0, func(w *world, c cast) { w.command(c.replica, "CLIENT", "PAUSE", 1350, "WRITE"); time.Sleep(50 * ms) }},
			{Moved, 700 * ms, stallLeader(800 * ms)},
		},
		"the other Sentinels stall":            {{Moved, 0, func(w *world, c cast) { w.stall(3200*ms, c.observers...) }}},
		"the chosen replica hangs":             {{Asked, 0, func(w *world, c cast) { w.stall(9000*ms, c.next) }}},
		"the command stalls in the pause":      {{CaughtUp, 0, stallCommand}},
		"the command stalls after it asks":     {{Asked, 0, stallCommand}},
		"a connection drops in the pause":      {{CaughtUp, 0, dropConnections}},
		"a connection drops after the request": {{Asked, 0, dropConnections}},
		"a connection drops later":             {{Moved, 500 * ms, dropConnections}},
		"both replicas die":                    {{Asked, 0, func(w *world, c cast) { w.kill(c.next); w.kill(c.replica) }}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, quick)
			c := w.cast()
			wantWrites := w.startWrites(w.bed.Sentinels())
			time.Sleep(time.Second)
			r, err := w.run(t.Context(), func(step Step) {
				if len(troubles) == 0 || troubles[0].at != step {
					return
				}
				next := troubles[0]
				if troubles = troubles[1:]; next.after == 0 {
					next.do(w, c)
				} else {
					time.AfterFunc(next.after, func() { next.do(w, c) })
				}
			})
			t.Logf("%+v; %v", r, err)
			w.eventually("there is one master", w.checkOneMaster)
			wantWrites()
		})
	}
}

// A master that takes 4 MB of writes a second fails over without a full sync, with the default backlog.
// The program subscribes to a Sentinel other than the leader, as two out of three processes would.
func TestBusyMaster(t *testing.T) {
	w := newWorld(t, quick, "--appendonly", "no", "--repl-backlog-size", "1mb")
	const writers, size = 40, 50_000 // each writes twice a second
	admin := w.group.Server("")
	program := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: w.group.Name, SentinelAddrs: []string{slices.Max(w.group.Sentinels)}, PoolSize: writers,
		Username: admin.Username, Password: admin.Password, SentinelUsername: admin.Username, SentinelPassword: admin.Password,
	})
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer program.Close()
	defer running.Wait()
	defer stop()
	value := strings.Repeat("x", size)
	running.Go(func() {
		ticks := time.NewTicker(time.Second / 2 / writers)
		defer ticks.Stop()
		for i := 0; ctx.Err() == nil; i++ {
			running.Go(func() { program.Set(ctx, fmt.Sprint("cache/", i%100), value, 0) })
			<-ticks.C
		}
	})
	for i := range max(1, *failovers) {
		time.Sleep(2 * time.Second)
		r, err := w.run(t.Context(), func(step Step) {
			if step == Named {
				time.Sleep(40 * time.Millisecond) // a few round trips on a real network
			}
		})
		t.Logf("failover %d: %+v", i+1, r)
		if !r.Proved {
			t.Errorf("failover %d: %v", i+1, err)
		}
		w.eventually("there is one master", w.checkOneMaster)
	}
}

// The new master dies just after the failover, and comes back once the other Sentinels have gone back to
// the old one. The command reports the failure and resets the stuck leader, so the group keeps its
// master and its data.
func TestNewMasterDiesAndReturns(t *testing.T) {
	t.Parallel()
	for i := range max(1, *failovers) {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			w := newWorld(t, quick)
			c := w.cast()
			w.command(c.old, "CONFIG", "SET", "replica-priority", 50)
			r, err := w.run(t.Context(), func(step Step) {
				if step == Inherited {
					w.kill(c.next)
				}
			})
			t.Logf("%+v; %v", r, err)
			if !w.dead[c.next] {
				t.Fatalf("the failover did not reach that step: %v", err)
			}
			if err == nil || r.Master == c.next.Addr() {
				t.Errorf("got %+v and %v, although the new master is dead", r, err)
			}
			wantWrites := w.startWrites(c.observers)
			if err := c.next.Start(t.Context(), testbed.Keep); err != nil {
				t.Fatal(err)
			}
			delete(w.dead, c.next)
			// A stuck leader would demote the master within a second of the return.
			for end := time.Now().Add(time.Duration(3+30*min(1, *failovers)) * time.Second); time.Now().Before(end); time.Sleep(slowly) {
				if !w.state(c.old).master || w.named(c.leader) != c.old.Addr() {
					t.Fatalf("the old master follows %s, and the leader names %s", w.state(c.old).follows, w.named(c.leader))
				}
			}
			wantWrites()
		})
	}
}

// slowLink returns the port of a proxy to addr, which limits addr to sending rate bytes per second.
func (w *world) slowLink(addr string, rate int) int {
	port, err := freeport.Take()
	if err != nil {
		w.Fatal(err)
	}
	l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { _ = l.Close() })
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			out, err := net.Dial("tcp", addr)
			if err != nil {
				_ = in.Close()
				continue
			}
			go func() { _, _ = io.Copy(out, in); _ = out.Close() }()
			go func() {
				defer in.Close()
				for data := make([]byte, rate/10); ; {
					n, err := out.Read(data)
					if _, failed := in.Write(data[:n]); err != nil || failed != nil {
						return
					}
					time.Sleep(time.Duration(n) * time.Second / time.Duration(rate))
				}
			}()
		}
	}()
	return port
}

// One replica is half a minute behind, as after a bulk load. A loop around the command must not pause
// the writes of all programs repeatedly in the meantime.
func TestLoopBesideALaggingReplica(t *testing.T) {
	w := newWorld(t, redlock.Config{Replicas: 2}, "--appendonly", "no")
	c := w.cast()
	for _, s := range w.bed.Sentinels() { // With this default, the Sentinels leave the replica behind its proxy.
		w.command(s, "SENTINEL", "SET", w.group.Name, "failover-timeout", 180000)
	}
	u := w.startUsers(20, 250*time.Millisecond)
	w.command(c.replica, "REPLICAOF", "127.0.0.1", w.slowLink(c.old.Addr(), 200_000))
	time.Sleep(3 * time.Second)
	for range 60 {
		_ = c.old.Command(t.Context(), "SET", "bulk", strings.Repeat("x", 100_000)) // A reply that is late does not matter.
	}

	var paused float64
	began, tries := time.Now(), 0
	for ; time.Since(began) < 20*time.Second; time.Sleep(time.Second) {
		r, err := w.run(t.Context(), func(Step) {})
		if err == nil {
			break
		}
		t.Log(err)
		paused, tries = paused+r.Pause/1000, tries+1
	}
	took := time.Since(began)
	f, _ := u.takeFigures()
	t.Log(f)
	if paused > 0 {
		t.Errorf("%d tries that changed nothing have paused all writes for %.1f of %.1f s", tries, paused, took.Seconds())
	}
}

// Leases with a TTL of 4 s or more survive a failover. At 3 s, the write pause outlasts some of them.
func TestShortLeases(t *testing.T) {
	w := newWorld(t, redlock.Config{Replicas: 2, MaxTTL: 10 * time.Second})
	leases := map[time.Duration][]*redlock.Lease{}
	ttls := []time.Duration{4 * time.Second, 5 * time.Second, 10 * time.Second}
	lockers := map[time.Duration]*redlock.Locker{}
	for _, ttl := range ttls {
		w.cfg.TTL = ttl
		lockers[ttl] = w.dial()
	}
	for i := range 20 {
		for _, ttl := range ttls {
			lease, err := lockers[ttl].Lock(t.Context(), fmt.Sprint("orders/", ttl, "/", i))
			if err != nil {
				t.Fatal(err)
			}
			leases[ttl] = append(leases[ttl], lease)
		}
		time.Sleep(170 * time.Millisecond)
	}
	r, err := w.run(t.Context(), func(Step) {})
	t.Logf("%+v; %v", r, err)
	time.Sleep(8 * time.Second)
	for _, ttl := range ttls {
		if lost := len(slices.DeleteFunc(leases[ttl], func(l *redlock.Lease) bool { return l.Err() == nil })); lost > 0 {
			t.Errorf("TTL %v: %d of 20 leases are lost", ttl, lost)
		}
	}
}
