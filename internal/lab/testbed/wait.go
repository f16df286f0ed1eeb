package testbed

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// Patiently calls do until it succeeds, up to five times: on a busy machine, a node that was just
// started may answer late.
func Patiently(ctx context.Context, do func(context.Context) error) error {
	for try := 1; ; try++ {
		if err := do(ctx); err == nil || try == 5 || ctx.Err() != nil {
			return err
		}
	}
}

// poll calls done until it reports true. It returns an error if ctx is done or limit has elapsed first.
func poll(ctx context.Context, limit time.Duration, done func() bool) error {
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("not ready after %v", limit))
	defer cancel()
	for !done() {
		if !timing.Sleep(ctx, 5*time.Millisecond) {
			return context.Cause(ctx)
		}
	}
	return nil
}

// whileChecking calls do, and calls check periodically until do returns. If check fails, it cancels do, and
// returns check's error.
func whileChecking(ctx context.Context, check, do func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var problem error
	var checker sync.WaitGroup
	checker.Go(func() {
		for problem == nil && timing.Sleep(ctx, 250*time.Millisecond) {
			problem = check(ctx)
		}
		cancel()
	})

	err := do(ctx)
	cancel()
	checker.Wait()
	if err != nil && problem != nil {
		return problem
	}
	return err
}

// detached returns a context for cleaning up after ctx is done.
func detached(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), 30*time.Second)
}
