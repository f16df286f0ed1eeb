package benchrun

import (
	"context"
	"strings"
	"time"

	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	redsyncrueidis "github.com/go-redsync/redsync/v4/redis/rueidis"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidiscompat"
	"github.com/redis/rueidis/rueidislock"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/redlock"
)

func openOurs(mode redlock.Mode) func(context.Context, Task) (Lock, error) {
	return func(ctx context.Context, t Task) (Lock, error) {
		locker, err := redlock.Dial(t.Addrs, redlock.Config{Mode: mode, TTL: t.TTL})
		if err != nil {
			return nil, err
		}
		lock := func(ctx context.Context, key string) (load.Lease, error) {
			lease, err := locker.Lock(ctx, key)
			return ourLease{lease}, err
		}
		return lock, Retry(ctx, locker.SkipRestartWait)
	}
}

type ourLease struct{ *redlock.Lease }

func (l ourLease) held(context.Context) bool { return l.Err() == nil }

func openRedsync(_ context.Context, t Task) (Lock, error) {
	var pools []redsyncredis.Pool
	for _, addr := range t.Addrs {
		client, err := goRedisClient(addr)
		if err != nil {
			return nil, err
		}
		pools = append(pools, goredis.NewPool(client))
	}
	return redsyncLock(pools, t), nil
}

// goRedisClient returns a go-redis client with default settings. addr is HOST:PORT or a Sentinel URL.
func goRedisClient(addr string) (*redis.Client, error) {
	if !strings.Contains(addr, "master_name=") {
		return redis.NewClient(&redis.Options{Addr: addr}), nil
	}
	options, err := redis.ParseFailoverURL(addr)
	if err != nil {
		return nil, err
	}
	return redis.NewFailoverClient(options), nil
}

func openRedsyncRueidis(_ context.Context, t Task) (Lock, error) {
	var pools []redsyncredis.Pool
	for _, addr := range t.Addrs {
		c, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{addr}})
		if err != nil {
			return nil, err
		}
		pools = append(pools, redsyncrueidis.NewPool(rueidiscompat.NewAdapter(c)))
	}
	return redsyncLock(pools, t), nil
}

func redsyncLock(pools []redsyncredis.Pool, t Task) Lock {
	var options []redsync.Option
	if t.TTL > 0 {
		options = append(options, redsync.WithExpiry(t.TTL))
	}
	rs := redsync.New(pools...)
	return func(ctx context.Context, key string) (load.Lease, error) {
		mutex := rs.NewMutex(key, options...)
		return redsyncLease{mutex}, mutex.LockContext(ctx)
	}
}

type redsyncLease struct{ mutex *redsync.Mutex }

func (l redsyncLease) Unlock(ctx context.Context) error {
	_, err := l.mutex.UnlockContext(ctx)
	return err
}

func (l redsyncLease) held(ctx context.Context) bool {
	extended, _ := l.mutex.ExtendContext(ctx) // after a failed renewal, the lease is valid until it expires
	return extended || time.Now().Before(l.mutex.Until())
}

func openRueidislock(_ context.Context, t Task) (Lock, error) {
	locker, err := rueidislock.NewLocker(rueidislock.LockerOption{
		ClientOption:   rueidis.ClientOption{InitAddress: t.Addrs},
		NoLoopTracking: true,
	})
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, key string) (load.Lease, error) {
		holding, release, err := locker.WithContext(ctx, key)
		return rueidisLease{holding, release}, err
	}, nil
}

type rueidisLease struct {
	holding context.Context // canceled when the lock is lost
	release func()          // blocks until the keys are deleted
}

func (l rueidisLease) Unlock(context.Context) error {
	defer l.release()
	return l.holding.Err()
}
