package stock

import (
	"context"
	"errors"
	"log"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

var config = redlock.Config{Mode: redlock.Fenced} // use your service's settings

func TestSell(t *testing.T) {
	if os.Getenv("CHAOS_REDIS_ADDRS") != "" { // redlock chaos provides Redis and the faults
		sellAll(t, func(cfg redlock.Config) *redlock.Locker {
			locker, err := redlock.DialEnv(cfg)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { locker.Close() })
			return locker
		})
		return
	}

	synctest.Test(t, func(t *testing.T) { // in-memory nodes and a fake clock
		nodes := redlocktest.Start(t, 3)
		nodes.AllowStaleHolders()
		time.AfterFunc(time.Second, func() { nodes.Disconnect() })
		time.AfterFunc(30*time.Second, func() { nodes.Heal() })
		sellAll(t, nodes.Locker)
	})
}

// sellAll makes three instances compete for one item. Each operation retries in its own goroutine, so that
// they all meet the outage.
func sellAll(t *testing.T, newLocker func(redlock.Config) *redlock.Locker) {
	lockers := []*redlock.Locker{newLocker(config), newLocker(config), newLocker(config)}
	store := &checkedStore{t: t, left: 300}

	var wg sync.WaitGroup
	for _, locker := range lockers { // one line per operation that locks
		wg.Go(func() { repeat(t, func() error { return Sell(t.Context(), locker, store, "7") }) })
	}
	wg.Wait()

	if !t.Failed() && store.left > 0 {
		t.Errorf("%d of 300 units were sold twice", store.left)
	}
}

// repeat calls operation until it has succeeded 100 times.
func repeat(t *testing.T, operation func() error) {
	deadline := time.Now().Add(5 * time.Minute)
	tick := time.Tick(30 * time.Millisecond) // faults need a few seconds of locking
	for successes := 0; successes < 100 && !t.Failed(); {
		<-tick
		if err := operation(); err == nil {
			successes++
		} else if time.Now().After(deadline) {
			t.Error(err)
		} else if errors.Is(err, redlock.ErrNoQuorum) {
			log.Print(err) // shows the audit that a call gave up, even without -v
		}
	}
}

// checkedStore fails the test if it is accessed without the lock.
type checkedStore struct {
	t     *testing.T
	mu    sync.Mutex
	fence uint64
	left  int
}

func (s *checkedStore) Read(ctx context.Context, item string, fence uint64) (left int, err error) {
	err = s.access(ctx, item, fence, func() { left = s.left })
	return left, err
}

func (s *checkedStore) Write(ctx context.Context, item string, fence uint64, left int) error {
	return s.access(ctx, item, fence, func() { s.left = left })
}

func (s *checkedStore) access(ctx context.Context, item string, fence uint64, use func()) error {
	time.Sleep(500 * time.Microsecond) // the database's latency
	if err := redlock.CheckHeld(ctx, "stock/"+item); err != nil {
		if errors.Is(err, redlock.ErrUnlocked) { // ErrLost can happen to correct code
			s.t.Error(err)
		}
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if fence < s.fence {
		return fencing.ErrStale
	}
	s.fence = fence
	use()
	return nil
}
