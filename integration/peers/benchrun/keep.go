package benchrun

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

// keptLease is implemented by the leases of clients that support Task.Leases.
type keptLease interface {
	// held reports whether the lease is still held. It also renews the lease if the client does not do
	// so automatically.
	held(context.Context) bool
}

// Keep acquires t.Leases leases and holds them until countLost is called, which returns how many were
// lost.
func (t Task) Keep(ctx context.Context, lock Lock) (countLost func() int, err error) {
	leases, err := load.LockMany(t.Leases, func(number int) (load.Lease, error) {
		return lock(ctx, fmt.Sprint("held/", number))
	})
	if err != nil {
		return nil, err
	}
	over := make(chan struct{})
	held := make(chan bool)
	for _, lease := range leases {
		go func() { held <- t.keepUntil(ctx, lease.(keptLease), over) }()
	}
	return func() (lost int) {
		close(over)
		for range leases {
			if !<-held {
				lost++
			}
		}
		return lost
	}, nil
}

// keepUntil holds a lease until over is closed, and reports whether it was still held at that point.
func (t Task) keepUntil(ctx context.Context, lease keptLease, over <-chan struct{}) bool {
	for {
		lease.held(ctx)
		select {
		case <-time.After(t.TTL / 3):
		case <-over:
			return lease.held(ctx)
		}
	}
}
