package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
)

// This file is about runs in which processes share keys by Spread.

const (
	tenantPrefix = "tenants/"
	// tenantCount is a prime, so that the members never have equally many.
	tenantCount = 23
)

// tenants returns the keys that the members share, each after prefix.
func tenants(prefix string) (keys []string) {
	for i := range tenantCount {
		keys = append(keys, fmt.Sprintf("%s%02d", prefix, i+1))
	}
	return keys
}

// settle returns how soon after a change each member must have its share. The keys of one that has
// died are free after a TTL, and a new member warms up for as long. Another TTL is for heartbeats
// and for asking again, and a second for the machine.
func (r *run) settle() time.Duration { return 2*r.TTL + time.Second }

// spread is a member without a limit until stay ends.
func (c *client) spread(ctx, stay context.Context) { c.spreadAs(ctx, stay, c.member()) }

// member returns a member whose functions need some time to stop.
func (c *client) member() workload.Member {
	return workload.Member{
		Prefix: tenantPrefix,
		List:   func(context.Context) ([]string, error) { return tenants(""), nil },
		Serve: func(ctx context.Context, h *workload.Holding) error {
			for ctx.Err() == nil && h.Lease.Err() == nil {
				c.update(h.Attempt, func() { h.Keep(ctx, c.TTL/2) })
			}
			return nil
		},
		Linger: c.TTL / 16,
		Record: func(m history.Member) { _ = c.pipe.Send(message{Member: &m}) },
	}
}

func (c *client) spreadAs(ctx, stay context.Context, m workload.Member) {
	if err := c.caller(ctx).Spread(stay, m); err != nil || stay.Err() == nil {
		_ = c.pipe.Send(message{Trouble: fmt.Sprintf("Spread returned unexpectedly in %s: %v", processName(c.Process), err)})
		<-ctx.Done()
	}
}

// visit is a member that leaves when 7 of each 15 TTLs of the run are over, and stays away for two.
func (c *client) visit(ctx context.Context) {
	period := 15 * c.TTL
	stay, leave := context.WithTimeout(ctx, period-(c.now()+8*c.TTL)%period)
	defer leave()
	c.spread(ctx, stay)
	testbed.Sleep(ctx, 2*c.TTL)
}

// memberLimit lets three members take all tenants, and not two.
const memberLimit = 9

// limited is a member with a limit. After the loss of its lease, every third function hangs for
// 20 TTLs.
func (c *client) limited(ctx context.Context) {
	m := c.member()
	m.MaxKeys = memberLimit
	m.AfterLoss = func(r *rand.Rand) {
		if r.IntN(3) == 0 {
			testbed.Sleep(ctx, 20*c.TTL)
		}
	}
	c.spreadAs(ctx, ctx, m)
}

// crash is a member that has its process killed halfway through its warm-up. It rests for the first
// 10 of each 30 TTLs, because keys for which nobody else has room never settle beside it.
func (c *client) crash(ctx context.Context) {
	if testbed.Sleep(ctx, max(0, 10*c.TTL-c.now()%(30*c.TTL))) != nil {
		return
	}
	m := c.member()
	m.Crashes = true
	defer time.AfterFunc(c.TTL/2, func() { _ = c.pipe.Send(message{Crash: true}) }).Stop()
	c.spreadAs(ctx, ctx, m)
}

// crash kills a worker that has asked for that, and lets it be replaced.
func (r *run) crash(w *testbed.Worker) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hitWorkers[w.Name], r.keysLeft = true, true
	_ = w.Kill() // it may have ended by itself
}

// restartDelay returns after how long worker i is replaced when it has been killed.
func (r *run) restartDelay(i int) time.Duration {
	if slices.Contains(r.Preset.Processes[i], "crash") {
		return r.TTL / 10
	}
	return r.Preset.Restart
}

// takeMember records that a member has come or gone. mu must be held.
func (r *run) takeMember(m history.Member) {
	if m.Until == 0 {
		r.members[m.Client] = m
		return
	}
	delete(r.members, m.Client)
	r.history.AddMember(m)
}
