package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// Close frees no key under a running function. It frees the key as soon as the function has returned, and leaves
// it to expire if that takes more than a fifth of the TTL.
func TestCloseWaitsForWork(t *testing.T) {
	calls := maps.Clone(workCalls)
	delete(calls, "Once") // Its key stays locked anyway.
	calls["Lease.Do"] = func(ctx context.Context, l *redlock.Locker, key string, fn workFunc) error {
		return must(l.TryLock(ctx, key)).Do(ctx, func(ctx context.Context, _ *redlock.Lease) error { return fn(ctx) })
	}

	const grace = redlock.DefaultTTL / 5
	for name, call := range calls {
		for _, cleanup := range []time.Duration{grace * 3 / 4, 2 * grace} {
			t.Run(fmt.Sprint(name, "/", cleanup), func(t *testing.T) {
				setups := bothModes(3)
				if name == "RDo" || name == "Elect" {
					setups = setupsOf(redlock.Fenced, 3)
				}
				inEachSetup(t, setups, func(t *testing.T, setup lockSetup) {
					nodes := redlocktest.Start(t, setup.nodes)
					var log logBook
					setup.cfg.Logger = log.logger()
					l, rival := nodes.Locker(setup.cfg), nodes.Locker(setup.cfg)

					var working atomic.Int32
					var work sync.WaitGroup
					defer work.Wait()
					start := func(cleanup time.Duration) {
						work.Go(func() {
							_ = call(t.Context(), l, "k", func(ctx context.Context) error {
								working.Add(1)
								defer working.Add(-1)
								<-ctx.Done()
								time.Sleep(cleanup)
								return nil
							})
						})
					}
					start(cleanup)
					if name == "RDo" { // This reader shares the lease, and is the first to return.
						start(cleanup / 10)
					}
					time.Sleep(time.Second)

					began := time.Now()
					work.Go(func() {
						testutil.Must(t, l.Close())
						if took := time.Since(began); took > min(cleanup, grace)+10*time.Millisecond {
							t.Errorf("Close took %v", took)
						}
					})
					testutil.Lock(t, rival, "k")

					if working.Load() > 0 {
						t.Error("the rival got the key while a function was running")
					}
					isLeft := cleanup > grace
					if took := time.Since(began); !isLeft && took > cleanup+grace/2 {
						t.Errorf("the rival got the key after %v, want about %v", took, cleanup)
					}
					if got := strings.Contains(log.String(), "still running"); got != isLeft {
						t.Errorf("got the log %q, want a warning: %t", log.String(), isLeft)
					}
				})
			})
		}
	}
}

// Close also waits for a function that is stopping because its lease was lost, so that its key is released.
func TestCloseAfterALoss(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, setup lockSetup) {
		nodes := redlocktest.Start(t, setup.nodes)
		setup.cfg.MaxHold, setup.cfg.Logger = time.Second, silent
		l := nodes.Locker(setup.cfg)

		var work sync.WaitGroup
		defer work.Wait()
		work.Go(func() {
			_ = l.Do(t.Context(), "k", func(ctx context.Context, _ *redlock.Lease) error {
				<-ctx.Done()
				time.Sleep(time.Second)
				return nil
			})
		})
		time.Sleep(1500 * time.Millisecond)

		testutil.Must(t, l.Close())
		synctest.Wait()
		if owners := nodes.Owners("k"); len(owners) > 0 {
			t.Errorf("after Close, the key has the owners %v, want none", owners)
		}
	})
}

// A function never starts under a key that Close has released between the lock and the call.
func TestCloseJustBeforeWork(t *testing.T) {
	for _, name := range []string{"Do", "RDo", "Elect"} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			var l *redlock.Locker
			closeNow := func(context.Context, redlock.Locked) {
				go l.Close()
				synctest.Wait()
			}
			l = nodes.Locker(redlock.Config{Observer: &redlock.Observer{Locked: closeNow}})

			err := workCalls[name](t.Context(), l, "k", func(context.Context) error { return errors.New("ran") })
			if !errors.Is(err, redlock.ErrClosed) || !redlock.NotStarted(err) {
				t.Errorf("%s = %v, want ErrClosed before the start", name, err)
			}
		})
	}
}

// Do reports ErrClosed only if Close has ended the lease, and not if the function did.
func TestCloseAfterTheFunctionEndedItsLease(t *testing.T) {
	for name, end := range map[string]func(context.Context, *redlock.Lease) error{
		"Unlock": func(ctx context.Context, lease *redlock.Lease) error { return lease.Unlock(ctx) },
		"Detach": func(ctx context.Context, lease *redlock.Lease) error {
			return errorOf(lease.Detach(context.WithoutCancel(ctx)))
		},
	} {
		inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
			l := nodes.Locker(redlock.Config{})
			err := l.Do(t.Context(), "k", func(ctx context.Context, lease *redlock.Lease) error {
				return errors.Join(end(ctx, lease), l.Close())
			})
			if err != nil {
				t.Errorf("Do with %s and then Close = %v, want nil", name, err)
			}
		})
	}
}
