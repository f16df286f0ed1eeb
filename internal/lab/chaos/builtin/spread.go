package builtin

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file handles runs in which processes share keys with Spread.

const (
	tenantPrefix = "tenants/"
	// tenantCount is prime, so that the keys never divide evenly.
	tenantCount = 23
)

// tenants returns the keys that the members share, each with the given prefix.
func tenants(prefix string) (keys []string) {
	for i := range tenantCount {
		keys = append(keys, fmt.Sprintf("%s%02d", prefix, i+1))
	}
	return keys
}

// settle returns how soon after a change each member must have its share. A dead member's keys are free
// after one TTL, and a new member's warm-up takes as long. A second TTL allows for heartbeats and
// retries, and one more second for a busy machine.
func (r *run) settle() time.Duration { return 2*r.TTL + time.Second }

// spread runs a member without a key limit until stay is done.
func (c *client) spread(ctx, stay context.Context) { c.spreadAs(ctx, stay, c.member()) }

// member returns a member whose callbacks take a while to stop.
func (c *client) member() workload.Member {
	return workload.Member{
		Prefix: tenantPrefix,
		List:   func(context.Context) ([]string, error) { return tenants(""), nil },
		Serve: func(ctx context.Context, h *workload.Holding) error {
			for ctx.Err() == nil && h.Lease.Err() == nil {
				c.update(h, func() { h.Keep(ctx, c.TTL/2) })
			}
			return nil
		},
		Linger: c.TTL / 16,
		Record: func(m history.Member) { _ = c.pipe.Send(message{Member: &m}) },
	}
}

func (c *client) spreadAs(ctx, stay context.Context, m workload.Member) {
	if err := c.caller(ctx).Spread(stay, m); err != nil || stay.Err() == nil {
		_ = c.pipe.Send(message{Trouble: fmt.Sprintf("Spread returned unexpectedly in %s: %v", chaos.ProcessName(c.Process), err)})
		<-ctx.Done()
	}
}

// visit runs a member that leaves 7 TTLs into each period of 15, and stays away for 2 TTLs.
func (c *client) visit(ctx context.Context) {
	period := 15 * c.TTL
	stay, leave := context.WithTimeout(ctx, period-(c.now()+8*c.TTL)%period)
	defer leave()
	c.spread(ctx, stay)
	timing.Sleep(ctx, 2*c.TTL)
}

// memberLimit is chosen so that three members can serve all tenants, but two cannot.
const memberLimit = 9

// limited runs a member with a key limit. One in three callbacks hangs for 20 TTLs after losing its
// lease.
func (c *client) limited(ctx context.Context) {
	m := c.member()
	m.MaxKeys = memberLimit
	m.AfterLoss = func(r *rand.Rand) {
		if r.IntN(3) == 0 {
			timing.Sleep(ctx, 20*c.TTL)
		}
	}
	c.spreadAs(ctx, ctx, m)
}

// crash runs a member whose process is killed halfway through its warm-up. It is idle for the first 10
// of every 30 TTLs, because keys for which no other member has room cannot settle while it runs.
func (c *client) crash(ctx context.Context) {
	if !timing.Sleep(ctx, max(0, 10*c.TTL-c.now()%(30*c.TTL))) {
		return
	}
	m := c.member()
	m.Crashes = true
	defer time.AfterFunc(c.TTL/2, func() { _ = c.pipe.Send(message{Crash: true}) }).Stop()
	c.spreadAs(ctx, ctx, m)
}

// crash kills a worker at its own request, and allows it to be replaced.
func (r *run) crash(w *testbed.Worker) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hitWorkers[w.Name] = true
	r.keysLeft = true
	_ = w.Kill() // it may have exited already
}

// restartDelay returns how long to wait before replacing worker i after it was killed.
func (r *run) restartDelay(i int) time.Duration {
	if slices.Contains(r.Preset.Processes[i], "crash") {
		return r.TTL / 10
	}
	return r.Preset.Restart
}

// takeMember records that a member has joined or left. mu must be held.
func (r *run) takeMember(m history.Member) {
	if m.Until == 0 {
		r.members[m.Client] = m
		return
	}
	delete(r.members, m.Client)
	r.History.AddMember(m)
}
