package chaos

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/history"
	"github.com/quorumlock/quorumlock/internal/testbed"
	"github.com/quorumlock/quorumlock/internal/workload"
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
// died are free after a TTL. Another TTL is for the members' rounds, and a second for the machine.
func (r *run) settle() time.Duration { return 2*r.TTL + time.Second }

// spread is a member until stay ends. Its functions need some time to stop.
func (c *client) spread(ctx, stay context.Context) {
	err := c.caller(ctx).Spread(stay, workload.Member{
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
	})
	if err != nil || stay.Err() == nil {
		_ = c.pipe.Send(message{Trouble: fmt.Sprintf("Spread of %s has returned: %v", processName(c.Process), err)})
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

// takeMember records that a member has come or gone. Callers hold mu.
func (r *run) takeMember(m history.Member) {
	if m.Until == 0 {
		r.members[m.Client] = m
		return
	}
	delete(r.members, m.Client)
	r.history.AddMember(m)
}
