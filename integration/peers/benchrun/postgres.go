package benchrun

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

// openAdvisory uses PostgreSQL advisory locks. Each lock belongs to a connection.
func openAdvisory(ctx context.Context, t Task) (Lock, error) {
	url := fmt.Sprintf("postgres://postgres@%s/postgres?sslmode=disable&pool_max_conns=%d", t.Addrs[0], t.Workers)
	pool, err := pgxpool.New(ctx, url)
	if err != nil {
		return nil, err
	}
	lock := func(ctx context.Context, key string) (load.Lease, error) {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return nil, err
		}
		if _, err := conn.Exec(ctx, "SELECT pg_advisory_lock(hashtextextended($1, 0))", key); err != nil {
			conn.Release()
			return nil, err
		}
		return advisoryLease{conn, key}, nil
	}
	return lock, Retry(ctx, pool.Ping)
}

type advisoryLease struct {
	conn *pgxpool.Conn
	key  string
}

func (l advisoryLease) Unlock(ctx context.Context) error {
	defer l.conn.Release()
	_, err := l.conn.Exec(ctx, "SELECT pg_advisory_unlock(hashtextextended($1, 0))", l.key)
	return err
}
