// Package redsyncgrid runs the scenarios of make compare with redsync. It belongs to this module so that
// redsync stays out of the library's go.mod.
package redsyncgrid

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/dev/compare/grid"
	"github.com/quorumlock/quorumlock/redlock"
)

func TestGrid(t *testing.T) { grid.Run(t, newClient) }

type client struct {
	redsync *redsync.Redsync
	expiry  time.Duration
}

func newClient(nodes []*redis.Client, expiry time.Duration) grid.Client {
	var pools []redsyncredis.Pool
	for _, node := range nodes {
		pools = append(pools, goredis.NewPool(node))
	}
	return client{redsync.New(pools...), expiry}
}

// Close has nothing to do, because redsync does not work in the background.
func (client) Close() error { return nil }

func (c client) Lock(ctx context.Context, key string, retries grid.Retries) (grid.Mutex, error) {
	// The default delay comes from the old math/rand, which is constant under the replay overlay.
	delay := func(int) time.Duration { return retries.Delay - retries.Jitter + rand.N(2*retries.Jitter+1) }
	m := c.redsync.NewMutex(key,
		redsync.WithExpiry(c.expiry),
		redsync.WithTries(cmp.Or(retries.Tries, math.MaxInt)),
		redsync.WithRetryDelayFunc(delay))

	if err := m.LockContext(ctx); err != nil {
		return nil, translate(err, redlock.ErrHeld)
	}
	return mutex{m}, nil
}

type mutex struct{ redsync *redsync.Mutex }

func (m mutex) Extend(ctx context.Context) error { return result(m.redsync.ExtendContext(ctx)) }
func (m mutex) Unlock(ctx context.Context) error { return result(m.redsync.UnlockContext(ctx)) }

func result(ok bool, err error) error {
	if ok {
		return nil
	}
	return translate(err, redlock.ErrLost)
}

// translate makes err match ErrNoQuorum if a node has failed, and refusal if the nodes have said no.
func translate(err, refusal error) error {
	if _, ok := errors.AsType[*redsync.RedisError](err); ok {
		return errors.Join(redlock.ErrNoQuorum, err)
	}
	return errors.Join(refusal, err)
}
