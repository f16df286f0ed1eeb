package fencing_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

func ExampleNewScript() {
	server := miniredis.NewMiniRedis()
	_ = server.Start()
	defer server.Close()
	client := redis.NewClient(&redis.Options{Addr: server.Addr()}) // a durable server
	defer client.Close()
	ctx := context.Background()

	var fence uint64 = 8
	deposit := fencing.NewScript(`return redis.call('INCRBY', KEYS[1], ARGV[1])`)

	// fence is lease.Fence().
	balance, err := deposit.Run(ctx, client, fence, []string{"account/7"}, 100).Int64()
	fmt.Println(balance, err)

	err = deposit.Run(ctx, client, fence-1, []string{"account/7"}, 100).Err() // a write from an earlier holder
	fmt.Println(errors.Is(err, fencing.ErrStale))
	// Output:
	// 100 <nil>
	// true
}

// The row being updated stores the fencing token in a column.
func ExampleWritten() {
	deposit := func(ctx context.Context, db *sql.DB, fence uint64, id string, amount int64) error {
		return fencing.Written(db.ExecContext(ctx,
			`UPDATE accounts SET balance = balance + $1, fence = $2 WHERE id = $3 AND fence <= $2`, amount, fence, id))
	}
	_ = deposit
}

// A holder that writes many rows first updates the token in a dedicated row for the lock. That row
// stays locked until the transaction commits. MySQL needs different statements; see docs/fences.md.
func ExampleWritten_transaction() {
	fenced := func(ctx context.Context, db *sql.DB, key string, fence uint64, write func(tx *sql.Tx) error) error {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer tx.Rollback()

		err = fencing.Written(tx.ExecContext(ctx, `INSERT INTO fences (key, fence) VALUES ($1, $2)
			ON CONFLICT (key) DO UPDATE SET fence = excluded.fence WHERE fences.fence <= excluded.fence`, key, fence))
		if err != nil {
			return err
		}
		if err := write(tx); err != nil {
			return err
		}
		return tx.Commit()
	}
	_ = fenced
}

// A reader records its fencing token in the row that it reads, and writers compare their tokens with
// both columns.
func ExampleRead() {
	balanceOf := func(ctx context.Context, db *sql.DB, fence uint64, id string) (balance int64, err error) {
		err = fencing.Read(db.QueryRowContext(ctx, `UPDATE accounts SET read_fence = GREATEST(read_fence, $1)
			WHERE id = $2 AND fence <= $1 RETURNING balance`, fence, id).Scan(&balance))
		return balance, err
	}
	_ = balanceOf
}

// The recipe for Redis in docs/fences.md loses no update to stale holders, and needs its fenced read.
func TestRecipeWithStaleHolders(t *testing.T) {
	get := fencing.NewScript(`return redis.call('GET', KEYS[1]) or 0`)
	set := fencing.NewScript(`return redis.call('SET', KEYS[1], ARGV[1])`)
	for _, fencesRead := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			client := redlocktest.Start(t, 1).Clients()[0]
			keys := []string{"balance/7"}

			overlaps := depositRepeatedly(t, func(ctx context.Context, lease *redlock.Lease) (err error) {
				var balance int64
				if fencesRead {
					balance, err = get.Run(ctx, client, lease.Fence(), keys).Int64()
				} else {
					balance, err = client.IncrBy(ctx, keys[0], 0).Result()
				}
				if err != nil {
					return err
				}
				time.Sleep(time.Second)
				return set.Run(ctx, client, lease.Fence(), keys, balance+1).Err()
			})
			if got := client.Get(t.Context(), keys[0]).Val(); (got == "60") != fencesRead || overlaps == 0 {
				t.Errorf("fenced read %v: got a balance of %s after %d overlaps", fencesRead, got, overlaps)
			}
		})
	}
}

func depositRepeatedly(t *testing.T, deposit func(context.Context, *redlock.Lease) error) (overlaps int) {
	nodes := redlocktest.Start(t, 3)
	nodes.AllowStaleHolders()

	var instances sync.WaitGroup
	for range 3 {
		locker := nodes.Locker(redlock.Config{}) // one per instance
		instances.Go(func() {
			for range 20 { // A bug can escape the first few overlaps.
				for errors.Is(locker.Do(t.Context(), "account/7", deposit), fencing.ErrStale) {
					// Retry with a new lease.
				}
			}
		})
	}
	instances.Wait()
	return nodes.StaleHolders()
}
