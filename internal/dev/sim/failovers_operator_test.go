package sim

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file implements the actions of a fleet's operator: redlock init and redlock nodes set
// --replicas.

// coverage is the operator's view of the Replicas setting. It keeps the operator and the faults
// within A7: the setting is never lowered while a node has two masters, and a master is partitioned
// only while the setting covers all servers. It never inspects the nodes, and trusts any command that
// reports success.
type coverage struct {
	mu         sync.Mutex
	holds      bool // guarded by mu; the last command succeeded and set Replicas to the actual count
	lapsed     bool // guarded by mu; holds has been false at some point
	open       bool // guarded by mu; the last nodes set has not succeeded
	twoMasters int  // guarded by mu; number of active faults with two running masters
}

// beginTwoMasters records that a node has two masters until end is called. It reports whether
// Replicas covers all servers for that time.
func (c *coverage) beginTwoMasters() (covered bool, end func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.twoMasters++
	return c.holds, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.twoMasters--
	}
}

// beginChange records the start of nodes set. It returns false if the command must not run now.
func (c *coverage) beginChange(covers bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !covers && c.twoMasters > 0 {
		return false
	}
	c.open, c.holds = true, c.holds && covers
	c.lapsed = c.lapsed || !c.holds
	return true
}

// endChange records that nodes set has succeeded.
func (c *coverage) endChange(covers bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open, c.holds = false, covers
}

func (c *coverage) isOpen() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.open
}

func (c *coverage) hasAlwaysHeld() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.holds && !c.lapsed
}

// command runs one operator command in its own process.
func (f *fleet) command(p *instance, do func(*inspect.Deployment)) {
	f.commandAt(p, f.optionsOf(p), do)
}

func (f *fleet) commandAt(p *instance, options []*redis.Options, do func(*inspect.Deployment)) {
	d := inspect.To(options, p.cfg, func() (*redlock.Locker, error) { return f.newLocker(p, options), nil })
	defer d.Close()
	do(d)
}

// init runs redlock init. In half of the simulations it is given the masters' own addresses, which
// the list of nodes then retains. Servers without replicas are often marked durable, even if they may
// evict keys.
func (f *fleet) init(r *rand.Rand) {
	p := f.newInstance(0, r)
	p.cfg.Replicas = cmp.Or(f.initial, redlock.IgnoreReplicas)
	options, byOwnAddress, evicts := f.optionsOf(p), r.IntN(2) == 0, r.IntN(4) == 0
	for i, s := range f.shards {
		if byOwnAddress {
			options[i].Addr = s.Addressed().Name
		}
		if evicts {
			s.allowEvictions()
		}
	}
	setup := members.Setup{IsNew: true, Durable: f.replicas == 0 && r.IntN(4) > 0}
	f.note("init %s --replicas %d; durable: %t, may evict: %t", options[0].Addr, f.initial, setup.Durable, evicts)
	f.commandAt(p, options, func(d *inspect.Deployment) {
		status := d.Init(context.Background(), setup)
		if setup.Durable && evicts && status.Nodes[0].Error != "" { // init may reject the durable mark.
			status = d.Init(context.Background(), members.Setup{IsNew: true})
		}
		for _, n := range status.Nodes {
			if n.Error != "" {
				f.broken("redlock init succeeds on healthy nodes: %s: %s", n.Addr, n.Error)
			}
		}
	})
}

// operate changes Replicas a few times, either at random or in response to an alert, and returns the
// last value requested. Most commands are interrupted before one of their requests, by Ctrl-C or by a
// machine failure. The next command either completes the change or rolls it back.
func (f *fleet) operate(ctx context.Context, r *rand.Rand) (setting int) {
	setting = f.initial
	mostIdle := pick(r, 3*f.maxTTL, 20*f.maxTTL)
	for range 1 + r.IntN(4) {
		select {
		case <-time.After(upTo(r, mostIdle)):
		case <-f.alert:
		case <-ctx.Done():
			return setting
		}
		next := f.replicas
		if setting == f.replicas || r.IntN(4) == 0 {
			next = pick(r, 0, r.IntN(f.replicas+1))
		}
		if !f.coverage.beginChange(next == f.replicas) {
			continue
		}
		setting = next
		p := f.newInstance(0, r)
		command, interrupt := context.WithCancel(ctx)
		if r.IntN(3) > 0 {
			var left atomic.Int64
			left.Store(1 + r.Int64N(pick[int64](r, 40, 40, 120)*int64(len(f.shards))))
			dies := r.IntN(2) == 0
			p.onWrite = func() {
				if left.Add(-1) != 0 {
					return
				}
				if dies {
					p.link.SetFault(memory.Cut)
				}
				interrupt()
			}
		}
		_ = f.setReplicas(command, p, next) // It also fails if replicas are missing.
		interrupt()
	}
	return setting
}

// setReplicas runs redlock nodes set --replicas. The operator gives up after ten times MaxTTL.
func (f *fleet) setReplicas(ctx context.Context, p *instance, replicas int) (err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*f.maxTTL)
	defer cancel()
	f.note("nodes set --replicas %d", replicas)
	f.command(p, func(d *inspect.Deployment) {
		next := schema.Settings{Replicas: cmp.Or(replicas, inspect.NoReplicas)}
		err = d.Change(ctx, nil, next, func(s inspect.Step) { f.note("nodes set: %s", s.Text) })
	})
	f.note("nodes set --replicas %d has ended: %v", replicas, err)
	if err == nil {
		f.coverage.endChange(replicas == f.replicas)
		f.count(&f.tally.changes)
	}
	return err
}

// watchedConn is a connection that calls a function before each write.
type watchedConn struct {
	net.Conn
	onWrite func()
}

func (c watchedConn) Write(p []byte) (int, error) {
	c.onWrite()
	return c.Conn.Write(p)
}
