//go:build etcd

package benchrun

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

func init() { clients["etcd"] = openEtcd }

// openEtcd opens one session per worker, because mutexes in the same session do not exclude each other.
func openEtcd(ctx context.Context, t Task) (Lock, error) {
	etcd, err := clientv3.New(clientv3.Config{Endpoints: t.Addrs, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	idle := make(chan *concurrency.Session, t.Workers)
	for range t.Workers {
		err := Retry(ctx, func(context.Context) error {
			session, err := concurrency.NewSession(etcd)
			if err == nil {
				idle <- session
			}
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return func(ctx context.Context, key string) (load.Lease, error) {
		session := <-idle
		mutex := concurrency.NewMutex(session, key)
		if err := mutex.Lock(ctx); err != nil {
			idle <- session
			return nil, err
		}
		return etcdLease{mutex, session, idle}, nil
	}, nil
}

type etcdLease struct {
	mutex   *concurrency.Mutex
	session *concurrency.Session
	idle    chan<- *concurrency.Session // Unlock returns the session here
}

func (l etcdLease) Unlock(ctx context.Context) error {
	defer func() { l.idle <- l.session }()
	return l.mutex.Unlock(ctx)
}
