package testbed

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file implements the unrelated program of the OtherData variant.

const (
	otherKeys     = 30_000 // 500 bytes each, so that a full sync takes at least 100 ms
	otherCounters = 100
	writeInterval = 5 * time.Millisecond
)

// program uses the servers like a service that takes no locks, through go-redis's Sentinel and Cluster
// clients with their default settings.
type program struct {
	client redis.UniversalClient
	stop   context.CancelFunc
	done   chan struct{} // closed when it has stopped writing
}

// startProgram stores the program's initial data, and keeps writing until the program is closed.
func (b *Bed) startProgram(ctx context.Context) (*program, error) {
	admin := b.spec.login(adminLogin)
	options := &redis.UniversalOptions{Username: admin.user, Password: admin.password}
	for _, s := range b.shards[0].authorities {
		options.Addrs = append(options.Addrs, s.Addr())
	}
	if b.spec.Layout == Sentinel {
		options.MasterName = groupName
		options.SentinelUsername = admin.user
		options.SentinelPassword = admin.password
	}

	p := &program{client: redis.NewUniversalClient(options), done: make(chan struct{})}
	if err := p.fill(ctx); err != nil {
		_ = p.client.Close()
		return nil, fmt.Errorf("store other data: %w", err)
	}

	ctx, p.stop = context.WithCancel(context.WithoutCancel(ctx))
	go p.write(ctx)
	return p, nil
}

func (p *program) fill(ctx context.Context) error {
	value := strings.Repeat("other", 100)
	pipe := p.client.Pipeline()
	for n := 1; n <= otherKeys; n++ {
		pipe.Set(ctx, fmt.Sprint("other/data/", n), value, 0)
		if n%1000 == 0 {
			if _, err := pipe.Exec(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

func (p *program) write(ctx context.Context) {
	defer close(p.done)
	for n := 0; timing.Sleep(ctx, writeInterval); n++ {
		_ = p.client.Incr(ctx, fmt.Sprint("other/counter/", n%otherCounters)) // errors are expected during faults
	}
}

// close stops the program and waits for it. A bed without the variant has a nil program.
func (p *program) close() {
	if p != nil {
		p.stop()
		_ = p.client.Close()
		<-p.done
	}
}
